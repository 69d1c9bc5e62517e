package vpn

import (
	"cmp"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// tooBigInterval is the mean time between two ICMP "packet too big" errors for one device. The burst is one second's worth.
const tooBigInterval = 10 * time.Millisecond

// mtuOf returns a device's MTU, or the gateway's if that is less.
func (g *Gateway) mtuOf(p *peer) int { return min(g.cfg.MTU, cmp.Or(int(p.mtu.Load()), g.cfg.MTU)) }

// fitMTU clamps the MSS in SYNs for a device with a small MTU, and sends an ICMP "packet too big" error for larger packets.
// Those packets are still sent: the device's link may carry fragments, and not every sender reacts to the error.
func (t *transmitter) fitMTU(to *peer, buffers [][]byte, sizes []int, now time.Duration) {
	mtu := t.g.mtuOf(to)
	var p, told filter.Packet
	for i, b := range buffers {
		if sizes[i] == 0 {
			continue
		}
		packet := b[headerSize:][:sizes[i]]
		tun.ClampMSS(packet, mtu)
		if len(packet) <= mtu {
			continue
		}
		due := max(now, time.Duration(to.tooBigDue.Load())) + tooBigInterval
		if due > now+time.Second || p.Parse(packet) == 0 || p == told {
			continue
		}
		if answer := tun.TooBig(packet, mtu); answer != nil {
			told = p
			to.tooBigDue.Store(int64(due)) // a race can allow one extra error
			t.sendAs(to, answer, now)
		}
	}
}

// sendAs routes an ICMP error as if a device had sent it, so that it passes the filter and leaves at the exit of its flow.
func (t *transmitter) sendAs(from *peer, packet []byte, now time.Duration) {
	var p filter.Packet
	p.Parse(packet)
	switch h, b := t.g.fromDevice(from, &p, now), withRoom(packet); h.kind {
	case toTUN:
		if _, err := t.g.tun().Write([][]byte{b[:headerSize+len(packet)]}, headerSize); err != nil {
			t.g.count.writeErrors.Add(1)
		}
	case toPeer, toTrunk:
		t.sendHop(h, [][]byte{b}, []int{len(packet)}, now)
	}
}
