package vpn

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// A packet enters from a device, a trunk or the TUN, and its destination decides where it leaves:
//
//	a control address              Config.Control, if a device sent it
//	a device that is served here   its session
//	a device at another gateway    the trunk to that one
//	a device without a session     nowhere; the sender gets an ICMP error
//	a network                      the exit of its flow, else the nearest: a trunk, or the TUN
//	anything else                  the TUN, unless its flow arrived on a trunk
//
// The filter runs at the gateway that serves a device, because the device's flows are there. It checks packets both from and to
// the device.

const dnsPort = 53

// hop is where a packet goes next. The zero value drops it.
type hop struct {
	kind  hopKind
	peer  *peer  // for toPeer
	trunk *trunk // for toTrunk
}

type hopKind uint8

const (
	denied hopKind = iota
	badSource
	unreachable
	toTUN
	toResolver
	toControl
	toPeer
	toTrunk
)

// deviceHop returns the next hop towards the device with address dst, or unreachable.
func (g *Gateway) deviceHop(dst netip.Addr) hop {
	p := g.allowed.lookup(dst)
	if p == nil || p.paused.Load() && !p.transferred.Load() { // a transferred peer forwards its packets itself, in order
		if t := g.routes.owners.lookup(dst); t != nil {
			return hop{kind: toTrunk, trunk: t}
		}
	}
	if p == nil {
		return hop{kind: unreachable}
	}
	return hop{kind: toPeer, peer: p}
}

// filtered returns h, or a dropping hop if h leads to a local device and the filter denies the packet.
func (h hop) filtered(f *policy, p *filter.Packet, now time.Duration) hop {
	if h.kind == toPeer && !f.Pass(p, filter.ToDevice, &h.peer.flows, now) {
		return hop{}
	}
	return h
}

// loops reports whether p is addressed to the outer endpoint of h's device. If a device has sent from an address inside the
// tunnel, the host routes the gateway's datagrams into the TUN, and they would be encapsulated again without end.
func (h hop) loops(p *filter.Packet) bool {
	if h.kind != toPeer || p.Protocol != filter.UDP {
		return false
	}
	to := h.peer.endpoint.Load()
	return to != nil && to.addr == netip.AddrPortFrom(p.Dst, p.DstPort)
}

// isControl reports whether a is one of Config.ControlAddrs.
func (g *Gateway) isControl(a netip.Addr) bool {
	return a == g.cfg.ControlAddrs[0] || a == g.cfg.ControlAddrs[1]
}

// fromDevice returns the next hop for a packet from a device.
func (g *Gateway) fromDevice(from *peer, p *filter.Packet, now time.Duration) hop {
	f := g.routes.policy.Load()
	about, isError := p.About()
	foreign := g.allowed.lookup(p.Src) != from || isError && g.allowed.lookup(about) != from
	if foreign && !g.isControl(p.Dst) || g.isControl(p.Src) { // a client requests its new address using its old address
		return hop{kind: badSource}
	}
	if g.isControl(p.Dst) {
		if !f.OffersServices() {
			return hop{}
		}
		return hop{kind: toControl}
	}
	passes, forDevice := f.Evaluate(p, filter.FromDevice, &from.flows, now)
	switch {
	case !passes:
		return hop{}
	case p.DstPort == dnsPort && slices.Contains(g.routes.resolver.Load().addresses, p.Dst):
		return hop{kind: toResolver}
	}
	h := g.deviceHop(p.Dst)
	switch {
	case h.kind == unreachable && !forDevice:
		return g.exitHop(&from.flows, p, now)
	case f.hairpin:
		return hop{kind: toTUN}
	}
	return h.filtered(f, p, now)
}

// exitHop returns the next hop towards an address behind gateways. A flow keeps its exit, because only that exit has its NAT
// mapping.
func (g *Gateway) exitHop(flows *filter.Flows, p *filter.Packet, now time.Duration) hop {
	pinned := flows.Exit(p, now)
	exits, named := g.routes.networks.Load().Lookup(p.Dst)
	var t *trunk
	switch i := slices.IndexFunc(exits, func(e exit) bool { return e.name == pinned }); {
	case i >= 0:
		t = exits[i].trunk
	case len(exits) > 0:
		t = exits[0].trunk
		flows.Pin(p, filter.FromDevice, exits[0].name, now)
	case named:
		return hop{kind: unreachable}
	case pinned != 0:
		t = g.trunkOf(pinned)
	}
	if t == nil {
		return hop{kind: toTUN}
	}
	return hop{kind: toTrunk, trunk: t}
}

// fromGateway returns the next hop for a packet from a trunk.
func (g *Gateway) fromGateway(from *trunk, p *filter.Packet, now time.Duration) hop {
	if g.isControl(p.Src) {
		return hop{kind: badSource}
	}
	f := g.routes.policy.Load()
	h := g.deviceHop(p.Dst).filtered(f, p, now)
	switch {
	case h.kind == toPeer && !f.IsDevice(p.Src) && !g.routes.networks.Load().Contains(p.Src):
		// Pin replies to this trunk: no route covers the source, and all gateways have the same inner addresses.
		h.peer.flows.Pin(p, filter.ToDevice, filter.ExitOf(from.id), now)
	case h.trunk == from: // the two gateways disagree about a migrating device
		return hop{kind: unreachable}
	case h.kind != unreachable || f.IsDevice(p.Dst):
	case f.Guards(p): // only this gateway knows all of its own addresses
		return hop{}
	default:
		return hop{kind: toTUN}
	}
	return h
}

// fromHost returns the next hop for a packet from the TUN.
func (g *Gateway) fromHost(p *filter.Packet, now time.Duration) hop {
	if g.isControl(p.Src) {
		return hop{kind: badSource}
	}
	f, h := g.routes.policy.Load(), g.deviceHop(p.Dst)
	switch {
	case p.SrcPort == g.port && h.loops(p):
		return hop{}
	case f.hairpin:
		return h.filtered(f, p, now)
	case h.kind == toPeer && f.Pass(p, filter.FromNetwork, &h.peer.flows, now):
	case f.IsDevice(p.Src): // a spoofed source would get that device's permissions
		return hop{kind: badSource}
	case h.kind == toPeer:
		return hop{}
	}
	return h
}

// decision caches the last routing result, so that consecutive packets of a flow need no lookups. It is cleared after each
// batch, so that changes to rules or routes take effect at once.
type decision struct {
	peer   *peer  // the peer that sent the packet
	trunk  *trunk // or the trunk that it arrived on
	packet filter.Packet
	hop    hop
}

// onward is a run of received packets with the same next hop, a device or a trunk. They are re-encrypted in place.
type onward struct {
	transmitter
	hop     hop
	buffers [][]byte
	sizes   []int
}

// fromPeer routes the packet in m, a decrypted message from a device.
func (r *receiver) fromPeer(from *peer, m []byte, now time.Duration) {
	g, last := r.g, &r.last
	if mappings := from.mappings.Load(); mappings != nil {
		mappings.FromLAN(m[headerSize : len(m)-tagSize])
	}
	var p filter.Packet
	n := p.Parse(m[headerSize : len(m)-tagSize])
	if n == 0 {
		g.count.badPacket.Add(1)
		return
	}
	if p.SYN && g.mtuOf(from) < g.cfg.MTU { // hosts behind the device do not know its MTU
		tun.ClampMSS(m[headerSize:][:n], g.mtuOf(from))
	}
	if last.peer != from || last.packet != p {
		last.peer, last.trunk, last.packet = from, nil, p
		last.hop = g.fromDevice(from, &last.packet, now)
	}
	switch h, packet := last.hop, m[headerSize:][:n]; {
	case h.kind == toTUN && p.Src.Is6() && g.refuses(packet), h.kind == unreachable && !g.wanted(packet):
		r.finishRun(now) // update the endpoint first, so that the error goes to the device's current address
		g.refuse(from, packet, now)
	case h.kind == toResolver, h.kind == toControl:
		r.answer(h.kind, from, packet, now)
	default:
		r.forward(h, m, n, now)
	}
}

// fromTrunk routes the packet in m, a decrypted message from another gateway.
func (r *receiver) fromTrunk(from *trunk, m []byte, now time.Duration) {
	g, last := r.g, &r.last
	var p filter.Packet
	n := p.Parse(m[headerSize : len(m)-tagSize])
	if n == 0 {
		g.count.badPacket.Add(1)
		return
	}
	from.rxBytes.Add(uint64(n))
	if last.trunk != from || last.packet != p {
		last.peer, last.trunk, last.packet = nil, from, p
		last.hop = g.fromGateway(from, &last.packet, now)
	}
	h, packet := last.hop, m[headerSize:][:n]
	if h.kind == toTrunk && !tun.DecrementTTL(packet) { // three gateways can form a routing loop
		h.kind = unreachable
	}
	if h.kind == toTUN && p.Src.Is6() && g.refuses(packet) {
		r.refuseByTrunk(from, packet, now)
		return
	}
	r.forward(h, m, n, now)
}

// forward queues the packet of n bytes in m for its next hop.
func (r *receiver) forward(h hop, m []byte, n int, now time.Duration) {
	switch h.kind {
	case toTUN:
		r.out = append(r.out, m[:headerSize+n])
	case toPeer, toTrunk:
		if r.last.packet.SYN { // the host clamps only packets that pass through the TUN
			tun.ClampMSS(m[headerSize:][:n], r.g.cfg.MTU)
		}
		o := &r.onward
		if h != o.hop {
			r.sendOnward(now)
			o.hop = h
		}
		o.buffers, o.sizes = append(o.buffers, m), append(o.sizes, n)
	default:
		r.g.countDropped(h)
	}
}

// sendOnward sends the current run.
func (r *receiver) sendOnward(now time.Duration) {
	o := &r.onward
	if len(o.buffers) == 0 {
		return
	}
	o.g = r.g
	o.sendHop(o.hop, o.buffers, o.sizes, now)
	o.hop, o.buffers, o.sizes = hop{}, o.buffers[:0], o.sizes[:0]
}

// answer passes a packet to the resolver or to Config.Control, and sends any immediate answer.
func (r *receiver) answer(to hopKind, from *peer, packet []byte, now time.Duration) {
	const most = 2048 // answers up to this size need no allocation
	if cap(r.answers)-len(r.answers) < most {
		r.sendOnward(now)
		r.answers = slices.Grow(r.answers[:0], 16*most)
	}
	b := r.answers[len(r.answers):][:headerSize]
	if to == toControl {
		b = r.g.cfg.Control(from.key, b, packet)
	} else if query := r.g.routes.resolver.Load().query; query != nil { // nil if the resolver was disabled meanwhile
		b = query(b, packet)
	}
	n := len(b) - headerSize
	if n <= 0 {
		return
	}
	b = slices.Grow(b, paddingMultiple+tagSize)[:len(b)+paddingMultiple+tagSize]
	r.answers = r.answers[:min(len(r.answers)+len(b), cap(r.answers))]
	r.forward(hop{kind: toPeer, peer: from}, b, n, now)
}

// countDropped counts a packet that has no next hop.
func (g *Gateway) countDropped(h hop) {
	switch h.kind {
	case denied:
		g.count.denied.Add(1)
	case badSource:
		g.count.badSource.Add(1)
	default:
		g.count.noSession.Add(1)
	}
}

// withRoom returns a copy of a packet at offset headerSize, with room for padding and tag.
func withRoom(packet []byte) []byte {
	b := make([]byte, headerSize+len(packet)+paddingMultiple+tagSize)
	copy(b[headerSize:], packet)
	return b
}

// Send sends a locally generated IP packet to the device with its destination address, whichever gateway serves that device. It
// copies the packet and does not block.
func (g *Gateway) Send(packet []byte) {
	packet, _, dst, ok := tun.ParseIP(packet)
	if !ok {
		g.count.badPacket.Add(1)
	} else if h := g.deviceHop(dst); h.kind == unreachable {
		g.countDropped(h)
	} else {
		(&transmitter{g: g}).sendHop(h, [][]byte{withRoom(packet)}, []int{len(packet)}, g.now())
	}
}
