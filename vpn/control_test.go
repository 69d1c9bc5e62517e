package vpn

import (
	"net/netip"
	"testing"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

// A client believes whatever comes from a control address, so no policy may let anybody else send from one.
func TestOnlyTheGatewaySendsFromControlAddresses(t *testing.T) {
	for _, c := range [][2]string{{"169.254.255.1", "10.0.0.2"}, {"fe80::1", "fd00::2"}} {
		control, device := c[0], c[1]
		e := newStoppedEngine(t)
		addSession(t, e, netip.MustParseAddr(device))
		router, _ := addSession(t, e, netip.MustParseAddr(control)) // an import may give a device any allowed IPs
		var p filter.Packet
		p.Parse(udpPacket(control, device, 7, 7, 0))
		for _, hairpin := range []bool{false, true} {
			e.SetFilter(nil, hairpin) // all passes
			for _, reserved := range []bool{false, true} {
				e.cfg.ControlAddrs = [2]netip.Addr{}
				if reserved {
					e.cfg.ControlAddrs = [2]netip.Addr{netip.MustParseAddr("169.254.255.1"), netip.MustParseAddr("fe80::1")}
				}
				for from, h := range map[string]hop{
					"a device": e.fromDevice(router, &p, e.now()),
					"a trunk":  e.fromGateway(e.trunkTo(PartnerID{2}), &p, e.now()),
					"the host": e.fromHost(&p, e.now()),
				} {
					if passes := h.kind == toPeer || h.kind == toTUN; passes == reserved {
						t.Errorf("%s sends from %s, reserved: %v, hairpin: %v: passes %v, want %v", from, control, reserved, hairpin, passes, !passes)
					}
				}
			}
		}
	}
}

func TestControlAddressesCloseWithTheServices(t *testing.T) {
	e := newStoppedEngine(t)
	e.cfg.ControlAddrs[0] = netip.MustParseAddr("169.254.255.1")
	device, _ := addSession(t, e, netip.MustParseAddr("10.0.0.2"))
	var p filter.Packet
	p.Parse(udpPacket("10.0.0.2", "169.254.255.1", 7, 7, 0))
	for closed, want := range map[bool]hopKind{false: toControl, true: denied} {
		e.SetFilter(filter.Compile(filter.Policy{NoServices: closed}), false)
		if h := e.fromDevice(device, &p, e.now()); h.kind != want {
			t.Errorf("with NoServices %v, the packet takes hop %d, want %d", closed, h.kind, want)
		}
	}
}

// The receiver reuses the last verdict for the packets of one flow. The other packets of a batch need their own verdicts.
func TestEachPacketOfABatchIsChecked(t *testing.T) {
	const device, server = "10.0.0.2", "192.0.2.9"
	e := newStoppedEngine(t)
	_, far := addSession(t, e, netip.MustParseAddr(device))
	e.SetFilter(filter.Compile(filter.Policy{
		Devices: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")},
		Sets:    []filter.Set{{Devices: true}, {Prefixes: only(netip.MustParseAddr(server))}},
		Rules:   []filter.Rule{{From: 0, To: 1, Ports: []filter.Ports{{Protocol: filter.UDP, First: 7, Last: 7}}}},
	}), false)
	allowed := udpPacket(device, server, 1, 7, 0)
	otherPort := udpPacket(device, server, 1, 8, 0)
	otherSource := udpPacket("10.0.0.3", server, 1, 7, 0)

	r := &receiver{engine: e}
	for _, packet := range [][]byte{allowed, otherPort, allowed, otherSource} {
		m := sealed(t, far, string(packet))
		r.datagram(m, len(m), &vpntest.Endpoint{AddrPort: deviceAddr}, e.now())
	}
	r.flush(e.now())
	if n := len(e.tun().(*vpntest.TUN).Packets()); n != 2 {
		t.Errorf("%d packets have reached the TUN, want the 2 allowed packets", n)
	}
	e.WantCounters(t, "after the batch", Counters{"Denied": 1, "BadSource": 1})
}
