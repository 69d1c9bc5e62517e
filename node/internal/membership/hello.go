package membership

import (
	"bytes"
	"errors"

	"gatemesh/cluster"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/problem"
)

// Gateways exchange epochs before they admit each other. A member that has missed an eviction learns of it this way,
// even if a thief has made it believe that no other gateway is a member. A hello has only the hash of the chain. A
// gateway with another chain asks for the epochs that it lacks, page by page. Each page is stored by itself, which is
// as if the sender had no later epochs.

// HelloData implements [mesh.Config.HelloData]. A restored copy has the original's signing key, so the original would
// accept the epochs of a drill. The copy therefore offers its epochs only to its own gateways.
func (m *Manager) HelloData(peer gateway.ID) []byte {
	if !m.cfg.Peers.Of(peer).Linked() && m.store.SideOf(peer) != cluster.OwnSide {
		return nil
	}

	chain := m.store.Epochs().Chain
	if chain.IsZero() {
		return nil
	}
	hash := chain.Hash()
	return hash[:]
}

// OnHelloData implements [mesh.Config.OnHelloData].
func (m *Manager) OnHelloData(from gateway.ID, theirs []byte, ask mesh.Ask) {
	// Nor does a copy take the original's epochs. An unknown gateway may be a newer member of the copy, from which a late
	// member must learn of an eviction. The restored gateway is no late member.
	if m.IsApart(from) || (m.store.SideOf(from) == cluster.UnknownSide && m.Phase() == datadir.Restored) {
		return
	}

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
	err := chain.Fetch(mesh.MaxHelloAnswer, page, learn)
	if err == nil || lost != nil {
		return
	}
	if a, ok := m.store.Admitted(from); ok && errors.Is(err, epoch.ErrOtherCluster) {
		m.unrelated.Store(&from)
		m.unauthenticated.Warn("the cluster is split: a member has another first epoch", "member", a.Name, "hint", unrelatedHint)
		return
	}
	m.unauthenticated.Warn("cannot take the epochs of another gateway", "err", err)
}

// Members have different first epochs only if they had different keys when an update gave them epochs.
const unrelatedHint = "at the gateway that had missed an eviction or new keys before its update, " +
	"run `gatemesh config export --secrets --all-devices >FILE`, then `gatemesh gateway reset --force`, " +
	"and start it with the other side's cluster key, --join and --replace NAME; " +
	"`gatemesh config diff FILE` then lists the changes that only it had"

// CheckFirstEpoch reports a member whose epochs have nothing in common with this gateway's.
func (m *Manager) CheckFirstEpoch() []api.Check {
	id := m.unrelated.Load()
	if id == nil {
		return nil
	}
	a, isMember := m.store.Admitted(*id)
	return problem.EpochSplit.If(isMember, unrelatedHint, "the cluster is split: %s has another first epoch", api.OneLine(a.Name))
}

// AnswerHello implements [mesh.Config.AnswerHello].
func (m *Manager) AnswerHello(request []byte) []byte {
	return m.store.Epochs().Chain.Page(request, mesh.MaxHelloAnswer)
}
