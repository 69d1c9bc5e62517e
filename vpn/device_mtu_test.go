package vpn

import (
	"net/netip"
	"testing"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

// A device with a small MTU has its SYNs clamped in both directions. A larger packet still reaches the device, but a
// sender that forbids fragmentation is told the MTU.
func TestDeviceMTU(t *testing.T) {
	e := newStoppedEngine(t)
	annaAddr, benAddr := netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("10.0.0.3")
	narrow, anna := addSession(t, e, annaAddr)
	_, ben := addSession(t, e, benAddr)
	narrow.mtu.Store(1300)
	e.SetFilter(filter.Compile(openPolicy()), false)
	got := map[*keypair][]byte{}
	e.cfg.Bind = sendFuncBind{discardBind{e.cfg.Bind}, func(messages [][]byte) {
		for _, m := range messages {
			for _, kp := range []*keypair{anna, ben} {
				if plain, result := kp.opener.open(append([]byte{}, m...)); result == opened {
					got[kp] = plain
				}
			}
		}
	}}
	var from conn.Endpoint = &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	send := func(kp *keypair, packet []byte) {
		clear(got)
		m, _ := kp.sealer.seal(withRoom(packet), len(packet))
		r := &receiver{engine: e}
		r.datagram(m[:cap(m)], len(m), from, e.now())
		r.flush(e.now())
	}

	// A TCP header with SYN and the MSS 1460.
	syn := []byte{0, 1, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 6 << 4, 2, 0, 0, 0, 0, 0, 0, 2, 4, 0x05, 0xb4}
	send(anna, vpntest.Packet(annaAddr, benAddr, filter.TCP, syn))
	if p := got[ben]; len(p) < 44 || be.Uint16(p[42:]) != 1260 {
		t.Errorf("the SYN from the device arrives as %x, want the MSS 1260", p)
	}
	send(ben, vpntest.Packet(benAddr, annaAddr, filter.TCP, syn))
	if p := got[anna]; len(p) < 44 || be.Uint16(p[42:]) != 1260 {
		t.Errorf("the SYN to the device arrives as %x, want the MSS 1260", p)
	}
	for _, c := range []struct {
		name  string
		size  int
		flags byte // 0x40: don't fragment
		told  bool // the sender gets "fragmentation needed"
	}{
		{"fits", 1300, 0x40, false},
		{"one byte too large", 1301, 0x40, true},
		{"may be fragmented", 1301, 0, false},
		{"the gateway's MTU", 1420, 0x40, true},
	} {
		packet := udpPacket("10.0.0.3", "10.0.0.2", 1, 7, c.size-28)
		packet[6] = c.flags
		send(ben, packet)
		p := got[ben]
		if told := len(p) > 28 && p[20] == 3 && p[21] == 4 && be.Uint16(p[26:]) == 1300; told != c.told {
			t.Errorf("%s: the sender got %.28x, want an ICMP error with the MTU: %v", c.name, p, c.told)
		}
		if n := len(got[anna]); n != c.size {
			t.Errorf("%s: the device got %d bytes with padding, want %d", c.name, n, c.size)
		}
	}
}

// A sender that ignores the errors gets a limited number of them, and uses up none of those about another device.
func TestTooBigIsLimitedForEachDevice(t *testing.T) {
	e := newStoppedEngine(t)
	_, sender := addSession(t, e, netip.MustParseAddr("fd00::2"))
	policy := openPolicy()
	policy.Devices = []netip.Prefix{netip.MustParsePrefix("fd00::/64")}
	e.SetFilter(filter.Compile(policy), false)
	told := 0
	e.cfg.Bind = sendFuncBind{discardBind{e.cfg.Bind}, func(messages [][]byte) {
		for _, m := range messages {
			if p, result := sender.opener.open(append([]byte{}, m...)); result == opened && len(p) > 48 && p[40] == 2 && be.Uint32(p[44:]) == 1280 {
				told++
			}
		}
	}}
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	r := &receiver{engine: e}
	now := e.now()
	for _, address := range []string{"fd00::3", "fd00::4"} {
		narrow, _ := addSession(t, e, netip.MustParseAddr(address))
		narrow.mtu.Store(1280)
		packet := udpPacket("fd00::2", address, 1, 7, 1300)
		told = 0
		for range 150 {
			m, _ := sender.sealer.seal(withRoom(packet), len(packet))
			r.datagram(m[:cap(m)], len(m), from, now)
			r.flush(now)
		}
		if told != 100 {
			t.Errorf("%d errors about %s, want 100", told, address)
		}
	}
}
