package filter

import "time"

// A host that translates the destination of a packet leaves its protocol, source address and source port alone. The
// entries in this file have only these as their key, so they match a packet before and after the translation.

// sentWithin is how long a host may take to return a packet. Entries have whole seconds, so it gets at least 1 s.
const sentWithin = 2 * time.Second

// sentKey also has the packet's kind, so that a segment of a connection never vouches for a SYN.
func (p *Packet) sentKey() Packet {
	return Packet{Src: p.Src, SrcPort: p.SrcPort, DstPort: uint16(p.kind), Protocol: p.Protocol, echo: p.echo}
}

// NoteSent records a device's packet for [Flows.WasSent].
func (t *Flows) NoteSent(p *Packet, now time.Duration) {
	key := p.sentKey()
	if s, e := t.find(&key, FromDevice, forSent, now); s == nil || e.age(now) >= time.Second {
		t.put(&key, FromDevice, forSent, newEntry(now, 0, 0))
	}
}

// WasSent reports whether a packet that differs from p only in its destination was recorded in the last 1 to 2 s.
func (t *Flows) WasSent(p *Packet, now time.Duration) bool {
	key := p.sentKey()
	s, e := t.find(&key, FromDevice, forSent, now)
	return s != nil && e.age(now) < sentWithin
}

// PinPort pins the source port of a device's TCP or UDP packet to the exit of the packet's flow, for as long as the
// flow would live.
func (t *Flows) PinPort(p *Packet, to Exit, now time.Duration) {
	if p.SrcPort == 0 {
		return
	}
	key := Packet{Src: p.Src, SrcPort: p.SrcPort, Protocol: p.Protocol}
	s, old := t.find(&key, FromDevice, forPort, now)
	e := newEntry(now, to, nextState(old&stateBits, p))
	if s == nil {
		t.put(&key, FromDevice, forPort, e)
		return
	}
	t.refresh(s, old, e)
}

// ExitOfPort returns the exit of the port to which a reply or an ICMP error for the device is addressed. It returns 0
// if the port is not pinned, or if the packet belongs to a flow of the device as it is.
func (t *Flows) ExitOfPort(p *Packet, now time.Duration) Exit {
	request := Packet{Src: p.Dst, Dst: p.Src, SrcPort: p.DstPort, DstPort: p.SrcPort, Protocol: p.Protocol}
	if p.kind == icmpError {
		request = p.Quoted()
	} else if p.kind != mayBeReply {
		return 0
	}
	key := Packet{Src: request.Src, SrcPort: request.SrcPort, Protocol: request.Protocol}
	s, e := t.find(&key, FromDevice, forPort, now)
	if s == nil {
		return 0
	}
	if direct, _ := t.find(&request, FromDevice, forReplies, now); direct != nil {
		return 0
	}
	return e.exit()
}
