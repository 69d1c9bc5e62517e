package vpn

import (
	"bytes"
	"net/netip"
	"testing"

	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

// countingBind counts what is sent, and sends nothing.
type countingBind struct {
	conn.Bind
	calls, messages int
}

func (b *countingBind) Send(messages [][]byte, _ conn.Endpoint) error {
	b.calls++
	b.messages += len(messages)
	return nil
}

func TestTrunkKeepsBatchesAndAllocatesNothing(t *testing.T) {
	const batch, runs = 8, 200
	e := newStoppedEngine(t)
	here, there := netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("10.0.0.10")
	_, device := addSession(t, e, here)
	bind := &countingBind{Bind: e.cfg.Bind}
	e.cfg.Bind = bind
	e.batch = batch
	e.SetFilter(nil, false)
	_, gateway := liveTrunk(e, 2, there.String(), nil)
	from := trunkEndpoint

	r := &receiver{engine: e}
	buffers := makeBuffers(batch)
	pass := func(sender *keypair, packet []byte) {
		for _, b := range buffers {
			copy(b[headerSize:], packet)
			m, _ := sealPacket(sender, b, len(packet), defaultMTU)
			r.datagram(b, len(m), from, e.now())
		}
		r.flush(e.now())
	}
	up := vpntest.Packet(here, there, 17, make([]byte, 1000))
	down := vpntest.Packet(there, here, 17, make([]byte, 1000))
	n := testing.AllocsPerRun(runs-1, func() {
		pass(device, up)
		pass(gateway, down)
	})
	WantFields(t, "large packets", []Field{
		{"allocations", n, 0.0},
		{"calls of Send", bind.calls, 2 * runs},
		{"messages", bind.messages, 2 * runs * batch},
	})
	up = vpntest.Packet(here, there, 17, make([]byte, 50))
	down = bytes.Repeat(vpntest.Packet(there, here, 17, make([]byte, 50)), 10)
	n = testing.AllocsPerRun(runs, func() {
		pass(device, up)
		pass(gateway, down)
	})
	if n != 0 {
		t.Errorf("%v allocations for packets that share messages, want none", n)
	}
}

// withoutIPv6 is the TUN of a host that cannot carry IPv6.
type withoutIPv6 struct{ wgtun.Device }

func (withoutIPv6) Refuses([]byte) bool { return true }

func TestExitRefusesIPv6ByTrunk(t *testing.T) {
	e := newStoppedEngine(t)
	e.SetFilter(filter.Compile(openPolicy()), false)
	e.dev.Store(new(wgtun.Device(withoutIPv6{e.tun()})))
	from := e.trunkTo(PartnerID{2})
	r := &receiver{engine: e}
	receive := func(pkt []byte) { r.fromTrunk(from, withRoom(pkt), e.now()) }

	pkt := udpPacket("fd00::2", "2001:db8::1", 1, 7, 0)
	receive(pkt)
	o := &r.onward
	if len(r.out) != 0 {
		t.Errorf("%d packets go to the TUN, want none", len(r.out))
	}
	if o.hop.trunk != from || len(o.sizes) != 1 {
		t.Fatalf("%d packets go to %+v, want one back through the trunk", len(o.sizes), o.hop)
	}
	if got, want := o.buffers[0][headerSize:][:o.sizes[0]], packet.Unreachable(pkt, 0); !bytes.Equal(got, want) {
		t.Errorf("the answer is %x, want the ICMP error %x", got, want)
	}
	receive(udpPacket("10.0.0.2", "192.0.2.9", 1, 7, 0))
	if len(r.out) != 1 {
		t.Error("IPv4 does not pass")
	}
}

// BenchmarkSetDeviceRoutes is the failover of 10,000 of 20,000 devices.
func BenchmarkSetDeviceRoutes(b *testing.B) {
	e := newStoppedEngine(b)
	all := make([]DeviceRoute, 20_000)
	for i := range all {
		all[i] = DeviceRoute{[]netip.Prefix{
			netip.PrefixFrom(netip.AddrFrom4([4]byte{100, 64, byte(i >> 8), byte(i)}), 32),
			netip.PrefixFrom(netip.AddrFrom16([16]byte{0: 0xfd, 14: byte(i >> 8), 15: byte(i)}), 128),
		}, PartnerID{1}}
	}
	e.SetDeviceRoutes(all...)
	for b.Loop() {
		e.SetDeviceRoutes(all[:10_000]...)
	}
}
