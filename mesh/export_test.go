package mesh

import (
	"bytes"
	"slices"
	"time"

	"github.com/hashicorp/serf/serf"
)

// Members returns all other members, ordered by ID.
func (m *Mesh) Members() []Member {
	now := time.Now()
	m.mu.Lock()
	list := make([]Member, 0, len(m.peers))
	for _, p := range m.peers {
		list = append(list, p.member(now))
	}
	m.mu.Unlock()
	slices.SortFunc(list, func(a, b Member) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return list
}

// HearGossip gives m an event of serf about another gateway.
func HearGossip(m *Mesh, kind serf.EventType, about *Mesh) {
	_, boot := about.currentAddr()
	m.onGossip(serf.MemberEvent{Type: kind, Members: []serf.Member{{Name: nodeName(about.self.id, boot)}}})
}

// ForgetHeartbeats sets the number of the last heartbeat back, as the restore of a snapshot does.
func (m *Mesh) ForgetHeartbeats(n uint64) { m.heartbeatSeq.Add(-n) }

// CloneOf makes m, which does not run yet, what a clone of the original's memory is after it has taken its own address.
func (m *Mesh) CloneOf(original *Mesh) error {
	m.boot = original.boot
	m.started = original.cfg.Started.UnixMicro()
	return m.changeAddr(m.addr)
}
