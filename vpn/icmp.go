package vpn

import (
	"time"

	"gatemesh/vpn/tun"
)

// unreachablePerSecond limits the ICMP errors of each transmitting goroutine.
const unreachablePerSecond = 100

// unreachables collects rate-limited ICMP errors for senders behind the TUN whose destination device has no session. It belongs
// to one transmitting goroutine.
type unreachables struct {
	errors [][]byte      // to be written, at offset headerSize
	second time.Duration // start of the current second
	sent   int           // errors in the current second
}

// add queues an ICMP error about an undeliverable IP packet. It does not retain the packet.
func (u *unreachables) add(packet []byte, now time.Duration) {
	if now-u.second >= time.Second {
		u.second, u.sent = now, 0
	}
	if u.sent >= unreachablePerSecond {
		return
	}
	if b := tun.Unreachable(packet, headerSize); b != nil {
		u.sent++
		u.errors = append(u.errors, b)
	}
}

// wanted calls Config.Wanted with the destination of a packet.
func (g *Gateway) wanted(packet []byte) bool {
	_, _, dst, ok := tun.ParseIP(packet)
	return ok && g.cfg.Wanted != nil && g.cfg.Wanted(dst)
}

// writeUnreachables writes the errors to the TUN.
func (t *transmitter) writeUnreachables() {
	u, g := &t.unreachables, t.g
	if len(u.errors) == 0 {
		return
	}
	g.count.unreachable.Add(uint64(len(u.errors)))
	if _, err := g.tun().Write(u.errors, headerSize); err != nil {
		g.count.writeErrors.Add(1)
		g.cfg.Log.Debug("write to TUN", "error", err)
	}
	clear(u.errors)
	u.errors = u.errors[:0]
}

// refuses reports whether the TUN knows that the host cannot forward a device's IPv6 packet.
func (g *Gateway) refuses(packet []byte) bool {
	dev, ok := g.tun().(interface{ Refuses(packet []byte) bool })
	return ok && dev.Refuses(packet)
}

// refuse sends a device an ICMP unreachable error, so that the application falls back to IPv4 at once. It needs no rate limit:
// the packet was authenticated, and only its sender gets the error.
func (g *Gateway) refuse(p *peer, packet []byte, now time.Duration) {
	if b := tun.Unreachable(packet, 0); b != nil {
		if m := p.mappings.Load(); m != nil {
			m.ToLAN(b)
		}
		g.stage(p, b, now)
	}
}

// refuseByTrunk is like refuse, at an exit, for a device that another gateway serves.
func (r *receiver) refuseByTrunk(from *trunk, packet []byte, now time.Duration) {
	if b := tun.Unreachable(packet, 0); b != nil {
		r.forward(hop{kind: toTrunk, trunk: from}, withRoom(b), len(b), now)
	}
}
