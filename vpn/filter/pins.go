package filter

import (
	"encoding/binary"
	"net/netip"
	"time"
)

// Exit identifies the gateway at which a flow leaves the mesh. All gateways compute the same value, which is never 0.
type Exit uint16

// ExitOf returns the Exit of a gateway's ID.
func ExitOf(id [16]byte) Exit { return max(1, Exit(id[0])<<8|Exit(id[1])) }

// Pin keeps a flow at an exit. The zero value means that the flow is not pinned.
type Pin struct {
	Exit    Exit
	Inbound bool // a host in a network has opened the flow through the exit
}

func (e entry) pin() Pin { return Pin{e.exit(), e&inbound != 0} }

func (p Pin) entry(state entry, now time.Duration) entry {
	if p.Inbound {
		state |= inbound
	}
	return newEntry(now, p.Exit, state)
}

// UsePin returns the pin of a packet's flow, and keeps the pin alive. An ICMP error has the pin of the quoted flow, and
// a later fragment has the pin of the most recent first fragment. renewed reports whether the pin was written, which
// happens every 30 s while the flow is in use, and when a TCP connection opens or closes.
func (t *Flows) UsePin(p *Packet, d Direction, now time.Duration) (pin Pin, renewed bool) {
	if p.kind == icmpError {
		q := p.Quoted()
		return t.PinOf(&q, d.opposite(), now), false
	}
	s, e := t.find(p, d, forPin, now)
	if s != nil {
		return e.pin(), t.keepPin(s, e, p, d, e.pin(), now)
	}
	if p.flags&firstFragment != 0 { // the later fragments must not follow another flow's pin
		rest := p.laterFragments()
		if s, other := t.find(&rest, d, forPin, now); other.exit() != 0 {
			t.update(s, other, newEntry(now, 0, 0))
		}
	}
	return Pin{}, false
}

// PinOf returns the pin of a packet's flow. Unlike [Flows.UsePin], it does not keep the pin alive.
func (t *Flows) PinOf(p *Packet, d Direction, now time.Duration) Pin {
	_, e := t.find(p, d, forPin, now)
	return e.pin()
}

// Pin pins a packet's flow. An ICMP error pins nothing, because any router on the path may have sent it.
func (t *Flows) Pin(p *Packet, d Direction, to Pin, now time.Duration) {
	if p.kind == icmpError {
		return
	}
	if s, e := t.find(p, d, forPin, now); s != nil {
		t.keepPin(s, e, p, d, to, now)
		return
	}
	e := to.entry(nextState(0, p), now)
	t.noteConnection(p, d, e)
	t.put(p, d, forPin, e)
	t.pinFragments(p, d, to, now)
}

// Repin gives a connection the pin that is in c. It does nothing if the connection's pin has expired.
func (t *Flows) Repin(c Connection, now time.Duration) {
	p := c.Packet()
	if s, e := t.find(&p, FromDevice, forPin, now); s != nil {
		t.refresh(s, e, c.Pin.entry(e&stateBits, now))
	}
}

func (t *Flows) keepPin(s *slot, old entry, p *Packet, d Direction, to Pin, now time.Duration) (renewed bool) {
	e := to.entry(nextState(old&stateBits, p), now)
	if e&stateBits != old&stateBits {
		t.noteConnection(p, d, e)
	}
	renewed = t.refresh(s, old, e)
	t.pinFragments(p, d, to, now)
	return renewed
}

func (t *Flows) pinFragments(p *Packet, d Direction, to Pin, now time.Duration) {
	if p.flags&firstFragment != 0 {
		rest := p.laterFragments()
		t.Pin(&rest, d, to, now)
	}
}

// nextState returns the TCP state of a pinned flow after packet p. It may see only one direction of the connection. The
// tracking is minimal: it only ensures that SYN scans and closed connections leave no long-lived entries.
func nextState(state entry, p *Packet) entry {
	switch {
	case p.Protocol != TCP || p.kind != mayBeReply || p.SYN:
		return 0
	case p.flags&closing != 0 || state == closed:
		return closed
	}
	return established
}

// NetworkID identifies a network in a device's affinities. All gateways must use the same value.
type NetworkID uint32

// AffinityLife is how long an affinity lasts after it was last written: 30 minutes, and the delays of writing it.
const AffinityLife = 30*time.Minute + 2*refreshAfter

// key returns the Packet under which the affinity is stored.
func (n NetworkID) key() Packet {
	var b [4]byte
	binary.BigEndian.PutUint32(b[:], uint32(n))
	return Packet{Dst: netip.AddrFrom4(b)}
}

// Affinity returns the exit that the device's new flows to a network take, or 0 if the device has not used the network
// lately.
func (t *Flows) Affinity(n NetworkID, now time.Duration) Exit {
	key := n.key()
	_, e := t.find(&key, FromDevice, forAffinity, now)
	return e.exit()
}

// SetAffinity sets the result of Affinity, for AffinityLife.
func (t *Flows) SetAffinity(n NetworkID, to Exit, now time.Duration) {
	key := n.key()
	e := newEntry(now, to, affinity)
	if s, old := t.find(&key, FromDevice, forAffinity, now); s != nil {
		t.refresh(s, old, e)
	} else {
		t.put(&key, FromDevice, forAffinity, e)
	}
}
