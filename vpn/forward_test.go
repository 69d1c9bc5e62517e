package vpn

import (
	"bytes"
	"net/netip"
	"testing"

	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/netstack"
	"gatemesh/vpn/vpntest"
)

func udpPacket(src, dst string, from, to byte, size int) []byte {
	payload := append([]byte{0, from, 0, to, 0, 0, 0, 0}, make([]byte, size)...)
	return vpntest.Packet(netip.MustParseAddr(src), netip.MustParseAddr(dst), filter.UDP, payload)
}

func openPolicy() filter.Policy {
	return filter.Policy{
		Devices: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")}, Inner: []netip.Addr{netip.MustParseAddr("10.0.0.1")},
		BetweenDevices: true, WithNetworks: true, Routed: []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")},
	}
}

func TestNextHop(t *testing.T) {
	e := newStoppedEngine(t)
	self, near, far := PartnerID{1}, PartnerID{2}, PartnerID{3}
	anna, _ := addSession(t, e, netip.MustParseAddr("10.0.0.2"))
	ben, _ := addSession(t, e, netip.MustParseAddr("10.0.0.3"))
	prefix := netip.MustParsePrefix
	policy := openPolicy()
	e.SetFilter(filter.Compile(policy), false)
	e.SetDeviceRoutes(DeviceRoute{[]netip.Prefix{prefix("10.0.0.3/32"), prefix("10.0.0.4/32")}, far})
	exits := func(ids ...PartnerID) {
		e.SetExits(Exits{Self: self, Networks: []Network{{Prefix: prefix("10.99.0.0/24"), Exits: ids}}})
	}
	by := func(id PartnerID) hop { return hop{kind: toTrunk, trunk: e.trunkTo(id)} }
	// from is a *peer for a packet from a device, a PartnerID for one from a trunk, and nil for one from the host.
	check := func(what string, from any, src, dst string, port byte, want hop) {
		t.Helper()
		var p filter.Packet
		p.Parse(udpPacket(src, dst, port, 7, 0))
		var got hop
		switch from := from.(type) {
		case *peer:
			got = e.fromDevice(from, &p, e.now())
		case PartnerID:
			got = e.fromGateway(e.trunkTo(from), &p, e.now())
		default:
			got = e.fromHost(&p, e.now())
		}
		if got != want {
			t.Errorf("%s: the next hop is %+v, want %+v", what, got, want)
		}
	}
	check("a session here goes before a route", anna, "10.0.0.2", "10.0.0.3", 1, hop{kind: toPeer, peer: ben})
	check("a device elsewhere", anna, "10.0.0.2", "10.0.0.4", 1, by(far))
	check("a device without a session", anna, "10.0.0.2", "10.0.0.5", 1, hop{kind: unreachable})
	check("another's source", anna, "10.0.0.3", "192.0.2.9", 1, hop{kind: badSource})
	check("anything else", anna, "10.0.0.2", "192.0.2.9", 1, hop{kind: toTUN})
	check("from the LAN", nil, "192.0.2.9", "10.0.0.4", 1, by(far))
	check("from a routed LAN", nil, "192.0.2.9", "10.0.0.2", 2, hop{kind: toPeer, peer: anna})
	check("from a neighbour", nil, "198.51.100.9", "10.0.0.2", 2, hop{kind: denied})
	check("from a neighbour of another gateway", far, "198.51.100.9", "10.0.0.2", 2, hop{kind: denied})
	check("a LAN host that poses as a device", nil, "10.0.0.4", "10.0.0.2", 1, hop{kind: badSource})
	check("a device that has moved on", near, "192.0.2.9", "10.0.0.4", 1, by(far))
	check("never back", far, "192.0.2.9", "10.0.0.4", 1, hop{kind: unreachable})
	check("metadata by a trunk", far, "10.0.0.4", "169.254.169.254", 1, hop{kind: denied})

	exits(far)
	check("the only exit", anna, "10.0.0.2", "10.99.0.5", 1, by(far))
	exits(self, near, far)
	check("a standing flow stays", anna, "10.0.0.2", "10.99.0.5", 1, by(far))
	check("a new one takes the nearest", anna, "10.0.0.2", "10.99.0.5", 2, hop{kind: toTUN})
	exits(near)
	check("its exit is gone", anna, "10.0.0.2", "10.99.0.5", 1, by(near))
	exits()
	check("no exit", anna, "10.0.0.2", "10.99.0.5", 1, hop{kind: unreachable})

	e.Pause(ben.Key)
	check("a paused session yields", anna, "10.0.0.2", "10.0.0.3", 1, by(far))
	e.Unpause(ben.Key)
	e.SetFilter(filter.Compile(policy), true)
	check("hairpin", anna, "10.0.0.2", "10.0.0.3", 1, hop{kind: toTUN})
	check("and back from the host", nil, "10.0.0.2", "10.0.0.3", 1, hop{kind: toPeer, peer: ben})
	policy.BetweenDevices = false
	e.SetFilter(filter.Compile(policy), false)
	check("denied at the source", anna, "10.0.0.2", "10.0.0.4", 1, hop{kind: denied})
	check("and at the destination", far, "10.0.0.4", "10.0.0.2", 1, hop{kind: denied})
}

func TestOnlyAllowedPacketsAskForAHandshake(t *testing.T) {
	e := newStoppedEngine(t)
	asked := false
	discardEdges(e)
	e.cfg.Wanted = func(netip.Addr) bool { asked = true; return true }
	for _, hairpin := range []bool{false, true} {
		e.SetFilter(filter.Compile(openPolicy()), hairpin)
		for source, allowed := range map[string]bool{"192.0.2.9": true, "198.51.100.9": false} {
			asked = false
			pkt := udpPacket(source, "10.0.0.5", 1, 7, 0)
			(&transmitter{engine: e}).sendBatch([][]byte{withRoom(pkt)}, []int{len(pkt)}, e.now())
			if asked != allowed {
				t.Errorf("hairpin %t: a packet from %s asks for a handshake: %t, want %t", hairpin, source, asked, allowed)
			}
		}
	}
}

// A device whose AllowedIPs include the gateway's address sends its datagrams through its own tunnel.
func TestOwnDatagramsDoNotLoop(t *testing.T) {
	e := newStoppedEngine(t)
	e.port = 99
	anna, _ := addSession(t, e, netip.MustParseAddr("10.0.0.2"))
	anna.endpoint.Store(&endpoint{addr: netip.MustParseAddrPort("10.0.0.2:7")})
	for _, hairpin := range []bool{false, true} {
		e.SetFilter(filter.Compile(openPolicy()), hairpin)
		for ports, want := range map[[2]byte]hopKind{{99, 7}: denied, {99, 8}: toPeer, {98, 7}: toPeer} {
			var p filter.Packet
			p.Parse(udpPacket("192.0.2.1", "10.0.0.2", ports[0], ports[1], 32))
			if got := e.fromHost(&p, e.now()); got.kind != want {
				t.Errorf("hairpin %v, ports %v: hop %d, want %d", hairpin, ports, got.kind, want)
			}
		}
	}
}

func TestNoHairpinInUserspace(t *testing.T) {
	e := newStoppedEngine(t)
	u, err := netstack.New(netstack.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	e.tun().Close()
	e.dev.Store(new(wgtun.Device(u)))
	anna, _ := addSession(t, e, netip.MustParseAddr("10.0.0.2"))
	ben, _ := addSession(t, e, netip.MustParseAddr("10.0.0.3"))
	e.SetFilter(filter.Compile(openPolicy()), true)
	for dst, want := range map[string]hop{"10.0.0.3": {kind: toPeer, peer: ben}, "10.0.0.4": {kind: unreachable}} {
		var p filter.Packet
		p.Parse(udpPacket("10.0.0.2", dst, 1, 7, 0))
		if got := e.fromDevice(anna, &p, e.now()); got != want {
			t.Errorf("to %s: %+v, want %+v", dst, got, want)
		}
	}
}

type sendFuncBind struct {
	discardBind
	send func([][]byte)
}

func (b sendFuncBind) Send(messages [][]byte, _ conn.Endpoint) error {
	b.send(messages)
	return nil
}

// Merged datagrams lie side by side, so a packet that came without padding has no room for any.
func TestForwardingInPlaceDoesNotAllocate(t *testing.T) {
	e := newStoppedEngine(t)
	_, anna := addSession(t, e, netip.MustParseAddr("10.0.0.2"))
	_, ben := addSession(t, e, netip.MustParseAddr("10.0.0.3"))
	e.SetFilter(filter.Compile(openPolicy()), false)
	packet := udpPacket("10.0.0.2", "10.0.0.3", 1, 7, 101)
	arrived := 0
	e.cfg.Bind = sendFuncBind{discardBind{e.cfg.Bind}, func(messages [][]byte) {
		for _, m := range messages {
			if plain, result := ben.opener.open(m); result == opened && bytes.Equal(plain, packet) {
				arrived++
			}
		}
	}}
	size := headerSize + len(packet) + tagSize
	r := &receiver{engine: e}
	merged := make([]byte, 8*size)
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	allocations := testing.AllocsPerRun(99, func() {
		for i := range 8 {
			copy(merged[i*size+headerSize:], packet)
			anna.sealer.seal(merged[i*size:], len(packet))
		}
		for i := range 8 {
			r.datagram(merged[i*size:][:size], size, from, e.now())
		}
		r.flush(e.now())
	})
	if allocations != 0 {
		t.Errorf("forwarding a batch makes %v allocations, want 0", allocations)
	}
	if arrived != 800 {
		t.Errorf("%d packets have arrived, want 800", arrived)
	}
}
