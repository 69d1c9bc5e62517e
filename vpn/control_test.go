package vpn

import (
	"net/netip"
	"testing"

	"gatemesh/vpn/filter"
)

// A client believes whatever comes from a control address, so no policy may let anybody else send from one.
func TestOnlyTheGatewaySendsFromControlAddresses(t *testing.T) {
	for _, c := range [][2]string{{"169.254.255.1", "10.0.0.2"}, {"fe80::1", "fd00::2"}} {
		control, device := c[0], c[1]
		g := idle(t)
		live(t, g, netip.MustParseAddr(device))
		router, _ := live(t, g, netip.MustParseAddr(control)) // an import may give a device any allowed IPs
		var p filter.Packet
		p.Parse(udpPacket(control, device, 7, 7, 0))
		for _, hairpin := range []bool{false, true} {
			g.SetFilter(nil, hairpin) // all passes
			for _, reserved := range []bool{false, true} {
				if g.cfg.ControlAddrs = [2]netip.Addr{}; reserved {
					g.cfg.ControlAddrs = [2]netip.Addr{netip.MustParseAddr("169.254.255.1"), netip.MustParseAddr("fe80::1")}
				}
				for from, h := range map[string]hop{
					"a device": g.fromDevice(router, &p, g.now()),
					"a trunk":  g.fromGateway(g.trunkTo(PartnerID{2}), &p, g.now()),
					"the host": g.fromHost(&p, g.now()),
				} {
					if passes := h.kind == toPeer || h.kind == toTUN; passes == reserved {
						t.Errorf("%s sends from %s, reserved: %v, hairpin: %v: %+v", from, control, reserved, hairpin, h)
					}
				}
			}
		}
	}
}

func TestControlAddressesCloseWithTheServices(t *testing.T) {
	g := idle(t)
	g.cfg.ControlAddrs[0] = netip.MustParseAddr("169.254.255.1")
	device, _ := live(t, g, netip.MustParseAddr("10.0.0.2"))
	var p filter.Packet
	p.Parse(udpPacket("10.0.0.2", "169.254.255.1", 7, 7, 0))
	for closed, want := range map[bool]hopKind{false: toControl, true: denied} {
		g.SetFilter(filter.Compile(filter.Policy{NoServices: closed}), false)
		if h := g.fromDevice(device, &p, g.now()); h.kind != want {
			t.Errorf("closed: %v: %+v", closed, h)
		}
	}
}
