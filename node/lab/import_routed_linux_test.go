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
	g, nas := s.gws[0], lab.Node("nas", 0, 0)
	lan := lab.Segment("office", prefixList("192.168.7.0/24 2001:db8:7::/64")...)
	own, servers := lan.Plug(g.Node, 2), lan.Plug(nas, 5)
	nas.Run("ip", "route", "add", "2001:db8:8::/64", "via", own[1].String())
	g.Run("sysctl", "-w", "net.ipv4.conf.office.proxy_arp=1")
	file := s.peer("192.168.7.210/32 2001:db8:8::2/128")
	file.Peers[0].AllowedIPs = prefixList("192.168.7.0/24 2001:db8:7::/48")
	phone, addresses := lab.Client("phone", file), []netip.Addr{file.Addresses[0].Addr(), file.Addresses[1].Addr()}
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
