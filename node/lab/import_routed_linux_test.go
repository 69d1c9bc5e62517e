//go:build lab

package lab_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// The server gave its client an address from a corner of the LAN, by proxy ARP, and a global IPv6 address. It had no NAT.
func TestLabImportRoutedServer(t *testing.T) {
	lab := newLab(t)
	s := newStockServer(t, lab, labtest.WireGuardPort, "192.168.7.209/28 2001:db8:8::1/64")
	g := s.gws[0]
	nas := lab.Node("nas", 0, 0)
	lan := lab.Segment("office", prefixList("192.168.7.0/24 2001:db8:7::/64")...)
	own, servers := lan.Plug(g.Node, 2), lan.Plug(nas, 5)
	nas.Run("ip", "route", "add", "2001:db8:8::/64", "via", own[1].String())
	g.Run("sysctl", "-w", "net.ipv4.conf.office.proxy_arp=1")
	file := s.peer("192.168.7.210/32 2001:db8:8::2/128")
	file.Peers[0].AllowedIPs = prefixList("192.168.7.0/24 2001:db8:7::/48")
	phone := lab.Client("phone", file)
	addresses := []netip.Addr{file.Addresses[0].Addr(), file.Addresses[1].Addr()}
	port := uint16(8000)
	wantSeen := func(when string, want []netip.Addr) {
		for i, server := range servers {
			lab.Eventually(recoverLimit, when+" the LAN sees "+want[i].String(), func() bool {
				port++
				return sourceSeen(t, phone.Node, nas, netip.AddrPortFrom(server, port)) == want[i]
			})
		}
	}
	g.Start("--name", g.Name, "--import", s.file(), "--yes")
	g.WaitReady()
	phone.Up()
	wantSeen("after the import", addresses)
	for _, a := range addresses {
		lab.Eventually(recoverLimit, "the LAN reaches "+a.String(), func() bool { return answersPing(nas, a.String()) })
	}
	lab.Must(!listsProblem(g.CLI("status")), "status has no problem")
	g.Stop()
	g.Start()
	g.WaitReady()
	wantSeen("after a restart", addresses)

	second := lab.Gateway("gw2")
	lan.Plug(second.Node, 3)
	second.Start("--name", second.Name, "--key", g.Key(), "--join", g.Addr.String())
	second.WaitReady()
	waitOneCluster(lab, []*labtest.Gateway{g, second})
	g.CLI("gateway", "set", second.Name, "--no-nat", "0.0.0.0/0,::/0")
	g.CLI("gateway", "set", g.Name, "--role", "standby")
	lab.Eventually(recoverLimit, "the second gateway serves the client", func() bool { return g.Devices()[0].Gateway == second.Name })
	wantSeen("at the second gateway", addresses)
	second.Stop()

	g.Run("sysctl", "-w", "net.ipv4.conf.office.proxy_arp=0")
	waitStatusLine(t, lab, g, "does not answer ARP", true)
	g.CLI("gateway", "set", g.Name, "--no-nat", "none")
	wantSeen("with NAT", own)
}

// Two sites are linked as in Ubuntu's server guide: both files have an endpoint, and the whole /31 as an allowed IP.
func TestLabImportSiteToSite(t *testing.T) {
	for name, c := range map[string]struct{ own, other string }{
		"lower end": {"10.10.9.0", "10.10.9.1"},
		"upper end": {"10.10.9.1", "10.10.9.0"},
	} {
		t.Run(name, func(t *testing.T) {
			lab := newLab(t)
			s := newStockServer(t, lab, labtest.WireGuardPort, c.own+"/31")
			g := s.gws[0]
			pc := lab.Node("pc", 0, 0)
			lan := lab.Segment("site", prefixList("10.10.10.0/24")...)
			lan.Plug(pc, 5)
			pc.Run("ip", "route", "add", "default", "via", lan.Plug(g.Node, 1)[0].String())
			file := s.peer("10.10.11.0/24 10.10.9.0/31")
			file.ListenPort = labtest.WireGuardPort
			file.Addresses = prefixList(c.other + "/31")
			file.Peers[0].AllowedIPs = prefixList("10.10.10.0/24 10.10.9.0/31")
			router := lab.Client("router", file)
			router.Run("ip", "address", "add", "10.10.11.1/32", "dev", "lo")
			s.conf.Peers[0].Endpoint = netip.AddrPortFrom(router.Addr, labtest.WireGuardPort).String()

			g.Start("--name", g.Name, "--import", s.file(), "--yes")
			g.WaitReady()
			router.Up()
			lab.Eventually(recoverLimit, "the other router reaches the LAN", func() bool { return answersPing(router.Node, "10.10.10.5") })
			lab.Must(answersPing(router.Node, c.own), "the other router reaches the gateway's end of the link")
			lab.Must(answersPing(g.Node, c.other), "the gateway's host reaches the other end of the link")
			lab.Must(answersPing(pc, "10.10.11.1"), "the LAN reaches the other LAN")
			status := g.CLI("status")
			lab.Must(!listsProblem(status), "status has no problem: %s", status)
		})
	}
}

// The server gave its client an IPv6 address of the LAN, by the hooks of an NDP proxy. The report says that these must stay.
func TestLabImportNDPProxy(t *testing.T) {
	lab := newLab(t)
	s := newStockServer(t, lab, labtest.WireGuardPort, "10.8.0.1/24 2001:db8:7::101/120")
	g := s.gws[0]
	nas := lab.Node("nas", 0, 0)
	lan := lab.Segment("office", prefixList("192.168.7.0/24 2001:db8:7::/64")...)
	lan.Plug(g.Node, 2)
	server := lan.Plug(nas, 5)[1]
	file := s.peer("10.8.0.2/32 2001:db8:7::102/128")
	file.Peers[0].AllowedIPs = prefixList("2001:db8:7::/64")
	phone := lab.Client("phone", file)
	address := file.Addresses[1].Addr()
	g.Start("--name", g.Name, "--import", s.file(), "--yes")
	g.WaitReady()
	phone.Up()
	lab.Eventually(recoverLimit, "the client reaches the LAN with NAT", func() bool { return answersPing(phone.Node, server.String()) })

	g.Run("sh", "-ec", "sysctl -w net.ipv6.conf.office.proxy_ndp=1; ip -6 neigh add proxy "+address.String()+" dev office")
	g.CLI("gateway", "set", g.Name, "--no-nat", "2001:db8:7::100/120")
	port := uint16(8000)
	lab.Eventually(recoverLimit, "the LAN sees the client's address", func() bool {
		port++
		return sourceSeen(t, phone.Node, nas, netip.AddrPortFrom(server, port)) == address
	})
	lab.Eventually(recoverLimit, "the LAN reaches the client", func() bool { return answersPing(nas, address.String()) })
}

// sourceSeen returns the address from which a server gets a client's connection; zero if it gets none.
func sourceSeen(t *testing.T, client, server *labtest.Node, at netip.AddrPort) netip.Addr {
	l, err := server.Listen(at)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	conn, err := client.Dial(at, 2*time.Second)
	if err != nil {
		return netip.Addr{}
	}
	defer conn.Close()
	defer time.AfterFunc(2*time.Second, func() { l.Close() }).Stop()
	accepted, err := l.Accept()
	if err != nil {
		return netip.Addr{}
	}
	defer accepted.Close()
	return netip.MustParseAddrPort(accepted.RemoteAddr().String()).Addr().Unmap()
}
