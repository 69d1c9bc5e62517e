package membership

import (
	"bytes"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// Gateways exchange epochs before they admit each other. A member that has missed an eviction learns of it this way,
// even if a thief has made it believe that no other gateway is a member. A hello has only the hash of the chain. A
// gateway with another chain asks for the epochs that it lacks, page by page. Each page is stored by itself, which is
// as if the sender had no later epochs.

// HelloData implements [mesh.Config.HelloData].
func (m *Manager) HelloData() []byte {
	chain := m.store.Epochs().Chain
	if len(chain.All()) < 2 {
		return nil
	}
	hash := chain.Hash()
	return hash[:]
}

// OnHelloData implements [mesh.Config.OnHelloData].
func (m *Manager) OnHelloData(from gateway.ID, theirs []byte, ask mesh.Ask) {
	chain := m.store.Epochs().Chain
	if hash := chain.Hash(); chain.IsZero() || bytes.Equal(hash[:], theirs) {
		return
	}
	var lost error // of the connection, which the mesh reports
	page := func(request []byte) (b []byte, _ error) {
		b, lost = ask(request)
		return b, lost
	}
	learn := func(epochs []byte) (epoch.Chain, error) {
		err := m.store.Learn(from, epochs)
		return m.store.Epochs().Chain, err
	}
	if err := chain.Fetch(mesh.MaxHelloAnswer, page, learn); err != nil && lost == nil {
		m.unauthenticated.Warn("cannot take the epochs of another gateway", "err", err)
	}
}

// AnswerHello implements [mesh.Config.AnswerHello].
func (m *Manager) AnswerHello(request []byte) []byte {
	return m.store.Epochs().Chain.Page(request, mesh.MaxHelloAnswer)
}
