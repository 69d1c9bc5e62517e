package vpn

import (
	"net/netip"
	"time"

	"gatemesh/vpn/packet"
)

// A LAN probe is an ICMP echo request to a host behind a router. Unlike an echo, it has no caller that waits. Its reply may
// return through another router, and so at another gateway; therefore its identifiers are fixed. That gives nothing
// away: a router can forge the reply to any probe that it carries.
//
// The identifiers take turns, because a router decides how to translate a flow at its first packet. If one probe came before
// the router's NAT rule, later probes of that flow would stay untranslated, and keep the flow alive.

const (
	// lanProbeID is the first identifier, followed by the sequence number, whose last byte is replaced by the tag.
	lanProbeID = 0x67686c00
	// An identifier rests for 70 s between its turns. Linux forgets an ICMP flow after 30 s.
	lanProbeTurns = 8
	lanProbeTurn  = 10 * time.Second
	// lanProbeVaries has the bits of the turn and of the tag.
	lanProbeVaries = (lanProbeTurns-1)<<16 | 0xff
)

// LANProbeSize is the size in bytes of the IP packet of a LAN probe.
const LANProbeSize = 48

// ProbeLAN sends a LAN probe through a device that is served here, whether or not the device has the address to. It does
// not wait. The addresses must be of one family. The probe bypasses the filter.
//
// From then on the engine passes each reply to a LAN probe that this device sends to [Config.LANProbeReply], with the tag of
// the probe, instead of routing the reply.
func (e *Engine) ProbeLAN(k Key, from, to netip.Addr, tag uint8) {
	p := e.peer(k)
	if p == nil {
		return
	}
	p.isProbed.Store(true)
	turn := uint32(e.now() / lanProbeTurn % lanProbeTurns)
	request := withRoom(packet.EchoRequest(from, to, lanProbeID|turn<<16|uint32(tag), LANProbeSize, 0))
	(&transmitter{engine: e}).sendHop(hop{kind: toPeer, peer: p}, [][]byte{request}, []int{LANProbeSize}, e.now())
}

// takeLANProbeReply reports whether a device's packet is the reply to a LAN probe, and delivers the reply if so.
func (e *Engine) takeLANProbeReply(from *peer, pkt []byte) bool {
	id, mtu, ok := packet.EchoResponse(pkt)
	if !ok || mtu != 0 || id&^lanProbeVaries != lanProbeID {
		return false
	}
	if e.cfg.LANProbeReply != nil {
		e.cfg.LANProbeReply(from.Key, uint8(id))
	}
	return true
}
