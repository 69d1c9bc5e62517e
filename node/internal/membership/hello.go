package membership

import (
	"bytes"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// Gateways exchange epochs before they admit each other. A member that has missed an eviction learns of it this way, even if a thief has
// made it believe that no other gateway is a member. A hello has only the hash of the chain. A gateway with another chain asks for the
// epochs that it lacks, page by page. Each page is stored by itself, which is as if the sender had no later epochs.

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
	for {
		chain := m.store.Epochs().Chain
		hash := chain.Hash()
		if chain.IsZero() || bytes.Equal(hash[:], theirs) {
			return
		}
		page, err := ask(chain.Locator())
		if err != nil {
			return // the mesh reports the failed connection
		}
		if err := m.store.Learn(from, page); err != nil {
			m.unauthenticated.Warn("cannot take the epochs of another gateway", "err", err)
			return
		}
		if m.store.Epochs().Chain.Hash() == hash {
			return
		}
	}
}

// AnswerHello implements [mesh.Config.AnswerHello].
func (m *Manager) AnswerHello(locator []byte) []byte {
	return m.store.Epochs().Chain.Missing(locator, mesh.MaxHelloAnswer)
}
