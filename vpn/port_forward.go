package vpn

import (
	"net/netip"
	"time"

	"gatemesh/vpn/filter"
)

// A gateway's host may forward one of its ports to a device, the server. If the client is a device too, its packets
// come back from the TUN with the client's address as their source:
//
//	client ─► its gateway ─► exit ─► TUN ─► DNAT ─► TUN ─► exit ─► the server's gateway ─► server
//
// The exit accepts such a source only if it has just written a packet from the same address and port to the TUN. The
// rules between the two devices then apply as usual.
//
// Replies are addressed to the client, but must pass the same host, which translates them back. The exit recognizes
// them by their flow. If they reach the client's gateway first, that gateway finds the exit by the client's port.

// portForwards holds the state of an exit, for all clients.
type portForwards struct {
	sent  filter.Flows // the packets for the addresses of gateways that were written to the TUN
	flows filter.Flows // has a pin for each flow that came back, with the client as the device
}

// tidy releases the memory of expired entries.
func (t *portForwards) tidy(now time.Duration) {
	t.sent.Tidy(now)
	t.flows.Tidy(now)
}

// throughHost is the pin in portForwards.flows. Any exit but 0 would do.
var throughHost = filter.Pin{Exit: 1}

// noteForGateway records a device's packet for the address of a gateway, whose next hop is h.
func (e *Engine) noteForGateway(from *peer, p *filter.Packet, h hop, now time.Duration) {
	switch h.kind {
	case toTUN:
		e.forwards.sent.NoteSent(p, now)
		from.flows.PinPort(p, e.routes.exits.Load().elsewhere.exits[0].name, now)
	case toTrunk:
		from.flows.PinPort(p, filter.ExitOf(h.trunk.id), now)
	}
}

// forwardedHop returns the next hop for a packet from the TUN whose source is a device. h leads to its destination.
func (e *Engine) forwardedHop(f *policy, p *filter.Packet, h hop, now time.Duration) hop {
	// A spoofed source would get that device's permissions. A branch may have the addresses of the host's own LAN.
	if !e.forwards.sent.WasSent(p, now) || f.IsInBranch(p.Src) {
		return hop{kind: badSource}
	}
	if client := e.allowed.lookup(p.Src); client != nil {
		if t := client.trace.Load(); t != nil && t.source == netip.AddrPortFrom(p.Src, p.SrcPort) {
			t.forwarded.Store(new(netip.AddrPortFrom(p.Dst, p.DstPort)))
		}
	}
	h = h.filtered(f, p, now)
	if h.kind == toPeer || h.kind == toTrunk {
		e.forwards.flows.Pin(p, filter.FromDevice, throughHost, now)
	}
	return h
}

// replyHop returns the next hop for a packet between devices, if the packet is a reply from a forwarded port. h leads
// to its destination.
func (e *Engine) replyHop(p *filter.Packet, h hop, now time.Duration) (_ hop, isReply bool) {
	flows := &e.forwards.flows
	if pin, _ := flows.UsePin(p, filter.ToDevice, now); pin == throughHost {
		return hop{kind: toTUN}, true
	}
	if flows.PinOf(p, filter.FromDevice, now) == throughHost { // the client now uses its port for a direct flow
		flows.Pin(p, filter.FromDevice, filter.Pin{}, now)
	}
	if h.kind != toPeer {
		return h, false
	}
	name := h.peer.flows.ExitOfPort(p, now)
	if name == 0 {
		return h, false
	}
	ex := e.routes.exits.Load().gateways[name]
	return ex.hop(), ex.trunk != nil && ex.state.carries()
}
