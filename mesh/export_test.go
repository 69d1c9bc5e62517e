package mesh

import "github.com/hashicorp/serf/serf"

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
