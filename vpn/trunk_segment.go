package vpn

import (
	"context"
	"errors"
	"net/netip"
)

// While two gateways cannot reach each other's mesh port, their trunk also carries the mesh's TCP segments. The first
// byte distinguishes such a message from IP packets, so nothing that a device or a host sends becomes a segment.
//
//	header │ segmentMark (1 byte) │ segment │ tag
//
// A segment needs no [Trunk.Alive], and never takes the mesh fallback, which may itself run on segments.
const segmentMark = 3

// MaxSegment is the greatest size of a segment in bytes. Its datagram fits IPv6's minimum MTU.
const MaxSegment = maxShared - 1

var errNoTrunk = errors.New("no trunk to that gateway")

// SendSegment sends at most MaxSegment bytes to Config.Segment of a member. The segment is lost if the trunk has no
// keys; see [Engine.RenewTrunk]. SendSegment copies the segment.
func (e *Engine) SendSegment(id PartnerID, segment []byte) {
	t := e.trunkTo(id)
	m := t.member.Load()
	if m == nil {
		return
	}
	now := e.now()
	kp := m.peer.current.Load()
	if kp == nil || !t.carries(m.peer, now) || kp.dueAtTrunk(now) {
		e.requestTrunk(m.peer, now)
	}
	if !kp.usable(now) {
		return
	}
	b := make([]byte, headerSize+1+len(segment)+tagSize)
	b[headerSize] = segmentMark
	copy(b[headerSize+1:], segment)
	if message, ok := kp.sealer.seal(b, 1+len(segment)); ok {
		t.awaited.CompareAndSwap(0, int64(now))
		e.sendSealed(m.peer, [][]byte{message})
	}
}

// handleSegment reports whether the content of a trunk's message is a segment, and delivers the segment.
func (e *Engine) handleSegment(from *trunk, content []byte) bool {
	if len(content) == 0 || content[0] != segmentMark {
		return false
	}
	if segment := content[1:]; len(segment) <= MaxSegment && e.cfg.Segment != nil {
		e.cfg.Segment(from.id, segment)
	}
	return true
}

// RenewTrunk sends one initiation to all addresses of a member, even if the member is not [Trunk.Alive]. It returns nil
// when a handshake has completed, whichever end began it. That proves that the member runs, and that datagrams pass in
// both directions. The trunk then uses the path of that handshake. RenewTrunk returns an error when ctx ends, or if id
// is not a member. Calls for the same member must not overlap.
func (e *Engine) RenewTrunk(ctx context.Context, id PartnerID) error {
	t := e.trunkTo(id)
	m := t.member.Load()
	if m == nil {
		return errNoTrunk
	}
	renewed := make(chan struct{})
	t.renewal.Store(&renewed)
	defer t.renewal.Store(nil)
	t.nextAttempt.Store(0)
	e.requestTrunk(m.peer, e.now())
	select {
	case <-renewed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// TrunkPath returns the member's address and the local address of the trunk's last handshake. The member's address is
// invalid if there has been no handshake, and the local address is invalid if the kernel chooses it.
func (e *Engine) TrunkPath(id PartnerID) (remote netip.AddrPort, local netip.Addr) {
	m := e.trunkTo(id).member.Load()
	if m == nil {
		return netip.AddrPort{}, netip.Addr{}
	}
	at := m.peer.endpoint.Load()
	if at == nil {
		return netip.AddrPort{}, netip.Addr{}
	}
	return at.addr, at.src
}
