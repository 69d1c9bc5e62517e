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
		e := idle(t)
		live(t, e, netip.MustParseAddr(device))
		router, _ := live(t, e, netip.MustParseAddr(control)) // an import may give a device any allowed IPs
		var p filter.Packet
		p.Parse(udpPacket(control, device, 7, 7, 0))
		for _, hairpin := range []bool{false, true} {
			e.SetFilter(nil, hairpin) // all passes
			for _, reserved := range []bool{false, true} {
				if e.cfg.ControlAddrs = [2]netip.Addr{}; reserved {
					e.cfg.ControlAddrs = [2]netip.Addr{netip.MustParseAddr("169.254.255.1"), netip.MustParseAddr("fe80::1")}
				}
				for from, h := range map[string]hop{
					"a device": e.fromDevice(router, &p, e.now()),
					"a trunk":  e.fromGateway(e.trunkTo(PartnerID{2}), &p, e.now()),
					"the host": e.fromHost(&p, e.now()),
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
	e := idle(t)
	e.cfg.ControlAddrs[0] = netip.MustParseAddr("169.254.255.1")
	device, _ := live(t, e, netip.MustParseAddr("10.0.0.2"))
	var p filter.Packet
	p.Parse(udpPacket("10.0.0.2", "169.254.255.1", 7, 7, 0))
	for closed, want := range map[bool]hopKind{false: toControl, true: denied} {
		e.SetFilter(filter.Compile(filter.Policy{NoServices: closed}), false)
		if h := e.fromDevice(device, &p, e.now()); h.kind != want {
			t.Errorf("closed: %v: %+v", closed, h)
		}
	}
}
