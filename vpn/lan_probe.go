package vpn

import (
	"net/netip"

	"gatemesh/vpn/packet"
)

// A LAN probe is an ICMP echo request to a host behind a router. Unlike an echo, it has no caller that waits. Its reply may
// return through another router, and so at another gateway; therefore its identifier is a constant. That gives nothing
// away: a router can forge the reply to any probe that it carries.

// lanProbeID is the identifier and the sequence number of a LAN probe. The last byte is replaced by the tag.
const lanProbeID = 0x676d6c00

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
	request := withRoom(packet.EchoRequest(from, to, lanProbeID|uint32(tag), LANProbeSize, 0))
	(&transmitter{engine: e}).sendHop(hop{kind: toPeer, peer: p}, [][]byte{request}, []int{LANProbeSize}, e.now())
}

// takeLANProbeReply reports whether a device's packet is the reply to a LAN probe, and delivers the reply if so.
func (e *Engine) takeLANProbeReply(from *peer, pkt []byte) bool {
	id, mtu, ok := packet.EchoResponse(pkt)
	if !ok || mtu != 0 || id&^0xff != lanProbeID {
		return false
	}
	if e.cfg.LANProbeReply != nil {
		e.cfg.LANProbeReply(from.Key, uint8(id))
	}
	return true
}
