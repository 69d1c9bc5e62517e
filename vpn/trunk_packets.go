package vpn

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// A trunk sends WireGuard datagrams only while the other end is known to receive them. Otherwise packets take the mesh fallback,
// and each requests a handshake. So no packet waits for keys, and an idle trunk sends nothing.
//
//	         handshake, or any message of the other gateway
//	fallback ◄─────────────────────────────────────────────► direct
//	         no answer, idle, keys expired, it has restarted
const (
	trunkKeepalive = 250 * time.Millisecond // keepalive delay after a received packet; KeepaliveTimeout would detect a failure too late
	trunkSilence   = time.Second            // a sent packet must be answered within this time
	trunkIdle      = 20 * time.Second       // after this idle time, a NAT mapping may have expired
)

// carries reports whether packets are currently sent as WireGuard datagrams. p is the trunk's peer.
func (t *trunk) carries(p *peer, now time.Duration) bool {
	awaited := time.Duration(t.awaited.Load())
	return now-time.Duration(p.heard.Load()) < trunkIdle && (awaited == 0 || now-awaited < trunkSilence) && p.current.Load().usable(now)
}

// sendTrunk is sendRun for another gateway.
func (t *transmitter) sendTrunk(to *trunk, buffers [][]byte, sizes []int, now time.Duration) {
	g, m := t.g, to.member.Load()
	alive := m != nil && m.Alive
	var kp *keypair
	if alive && to.carries(m.peer, now) {
		kp = m.peer.current.Load()
	}
	var sent, viaFallback, dropped uint64
	mtu := int(to.mtu.Load())
	t.out = t.out[:0]
	for i, b := range buffers {
		n := sizes[i]
		if n == 0 {
			continue
		}
		packet := b[headerSize:][:n]
		if !alive || g.isTrunkDatagram(packet) {
			dropped++
			continue
		}
		if mtu != 0 {
			tun.ClampMSS(packet, mtu)
		}
		if kp != nil && (mtu == 0 || n <= mtu) {
			if message, ok := sealPacket(kp, b, n, g.cfg.MTU); ok {
				t.out, sent = append(t.out, message), sent+uint64(n)
				continue
			}
		}
		if m.Fallback(packet) {
			viaFallback += uint64(n)
		} else {
			dropped++
		}
	}
	to.txBytes.Add(sent + viaFallback)
	if len(t.out) > 0 {
		if to.awaited.Load() == 0 {
			to.awaited.Store(int64(now))
		}
		g.sendSealed(m.peer, t.out)
		kp.sealer.mu.countWaits(&g.count.lockWaits)
	}
	if viaFallback+dropped > 0 {
		to.viaFallback.Add(viaFallback)
		to.dropped.Add(dropped)
	}
	if viaFallback > 0 && (kp == nil || mtu == 0) || kp != nil && kp.dueAtTrunk(now) {
		g.requestTrunk(m.peer, now)
	}
}

// isTrunkDatagram reports whether a packet is UDP from our WireGuard port to another gateway's WireGuard port. The host routes
// these into the TUN if a network includes a gateway's address, and they would be encapsulated again without end.
func (g *Gateway) isTrunkDatagram(packet []byte) bool {
	var dst netip.Addr
	var udp []byte
	switch {
	case packet[0]>>4 == 4 && packet[9] == filter.UDP && be.Uint16(packet[6:])&0x1fff == 0: // not a later fragment
		dst, udp = netip.AddrFrom4([4]byte(packet[16:])), packet[min(int(packet[0]&15)*4, len(packet)):]
	case packet[0]>>4 == 6 && packet[6] == filter.UDP:
		dst, udp = netip.AddrFrom16([16]byte(packet[24:])), packet[40:]
	case packet[0]>>4 == 6 && packet[6] == ipv6Fragment && len(packet) > 48 && packet[40] == filter.UDP:
		dst, udp = netip.AddrFrom16([16]byte(packet[24:])), packet[48:]
	}
	return len(udp) >= 4 && be.Uint16(udp) == g.port && g.isTrunkAddr(netip.AddrPortFrom(dst, be.Uint16(udp[2:])))
}

const ipv6Fragment = 44 // RFC 8200, section 4.5

// isTrunkAddr reports whether the datagrams of a trunk may go to that address.
func (g *Gateway) isTrunkAddr(addr netip.AddrPort) bool {
	for _, t := range g.trunks.index.Load().byKey {
		if m := t.member.Load(); m != nil {
			if at := m.peer.endpoint.Load(); at != nil && at.addr == addr || slices.Contains(m.Addrs, addr) {
				return true
			}
		}
	}
	return false
}

// sendSealed sends a trunk's transport messages. The fence does not apply: it keeps two gateways from sending to one device, but
// no other gateway has these keys.
func (g *Gateway) sendSealed(p *peer, messages [][]byte) {
	p.timers.anySent() // first: a packet that comes in from now on needs another answer
	if to := p.endpoint.Load(); to != nil {
		g.sendUnfenced(messages, to)
	}
}

func (g *Gateway) sendTrunkKeepalive(p *peer, now time.Duration) {
	if kp := p.current.Load(); kp.usable(now) {
		if m, ok := kp.sealer.seal(make([]byte, keepaliveSize), 0); ok {
			g.sendSealed(p, [][]byte{m})
		}
	}
}

// heardTrunk is finishRun for a trunk. It keeps the address, which only a handshake changes.
func (g *Gateway) heardTrunk(p *peer, data bool, now time.Duration) {
	p.heard.Store(int64(now))
	if p.trunk.awaited.Load() != 0 {
		p.trunk.awaited.Store(0)
	}
	if data && p.timers.keepalive.Load() == 0 {
		p.timers.keepalive.Store(int64(now + trunkKeepalive))
		g.schedule.at(p, now+trunkKeepalive)
	}
}

// FromFallback handles packets that another gateway has sent through its Trunk.Fallback. The caller must have authenticated that
// gateway. It copies the packets.
func (g *Gateway) FromFallback(from PartnerID, packets [][]byte) {
	t, now := g.trunkTo(from), g.now()
	m := t.member.Load()
	if m == nil {
		return
	}
	r := &receiver{g: g}
	for _, packet := range packets {
		r.fromTrunk(t, withRoom(packet)[:headerSize+len(packet)+tagSize], now)
	}
	r.flush(now)
	if !t.carries(m.peer, now) { // if this end is behind a NAT, only it can initiate
		g.requestTrunk(m.peer, now)
	}
}
