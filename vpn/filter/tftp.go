package filter

import "time"

// A TFTP server answers a request from a new port, and the transfer continues between that port and the requesting port
// (RFC 1350 §4). Like Linux's helper, the filter admits one such flow for each request. The request's entry is marked
// as closed when its transfer has begun. The transfer passes for as long as the rules allow its request.

const tftpPort = 69

// byTFTP marks the entry of a transfer, whose initiator is that of the request.
const byTFTP directions = 1 << 2

func (p *Packet) isTFTPRequest() bool {
	return p.DstPort == tftpPort && p.Protocol == UDP && p.kind == mayBeReply
}

// tftpRequest returns the request that would precede a transfer with packet p.
func (p *Packet) tftpRequest(fromClient bool) Packet {
	if fromClient {
		return Packet{Src: p.Src, SrcPort: p.SrcPort, Dst: p.Dst, DstPort: tftpPort, Protocol: UDP, kind: mayBeReply}
	}
	return Packet{Src: p.Dst, SrcPort: p.DstPort, Dst: p.Src, DstPort: tftpPort, Protocol: UDP, kind: mayBeReply}
}

// admitTFTP reports whether a packet without a flow begins the transfer of a recent request. It then records the
// transfer, which gets the pin of the request.
func (f *Filter) admitTFTP(t *Flows, p *Packet, d Direction, now time.Duration) bool {
	if p.Protocol != UDP || p.kind != mayBeReply {
		return false
	}
	request := p.tftpRequest(false)
	asked := d.opposite() // the direction of the request
	s, e := t.find(&request, asked, forReplies, now)
	if e.initiator() != only(asked) || e&stateBits == closed || !f.allows(&request, asked) {
		return false
	}
	t.update(s, e, newEntry(now, e.exit(), closed))
	t.open(p, d, only(asked)|byTFTP, now)
	if pin := t.PinOf(&request, asked, now); pin.Exit != 0 {
		t.Pin(p, d, pin, now)
	}
	return true
}

// stillAllows reports whether the rules allow the flow with the entry e, to which the packet belongs. The argument
// allowed holds the directions in which the rules let such a flow start.
func (f *Filter) stillAllows(e entry, p *Packet, d Direction, allowed directions) bool {
	if e.initiator()&byTFTP == 0 {
		return e.initiator().within(allowed)
	}
	asked := FromDevice
	if only(ToDevice).within(e.initiator()) {
		asked = ToDevice
	}
	request := p.tftpRequest(d == asked)
	return f.allows(&request, asked)
}

// allows reports whether the rules let a packet start a flow.
func (f *Filter) allows(p *Packet, d Direction) bool {
	forth, _ := f.decideBoth(p, d)
	return forth.Allowed
}
