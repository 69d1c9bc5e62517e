//go:build lab

package lab_test

import (
	"net/netip"
	"strings"
	"testing"

	"gatemesh/node/labtest"
)

// A branch's line drops large frames. With --mtu a PC behind the router exchanges data with a server, and the server learns the
// MTU from a large ping.
func TestLabBranchMTU(t *testing.T) {
	lab := newLab(t)
	g, server, pc := lab.Gateway("gw1"), lab.Host("server"), lab.Node("pc", 0, 0)
	g.Start("--name", g.Name)
	g.WaitReady()
	g.CLI("network", "add", "servers", netip.PrefixFrom(server.LAN, 24).Masked().String(), "--via", g.Name, "--routed")
	server.Run("ip", "route", "add", "10.20.0.0/24", "via", g.LAN.String())
	router := lab.Client("br", g.AddDevice("br", "--networks", "10.20.0.0/24", "--mtu", "1280"))
	office := lab.Segment("office", netip.MustParsePrefix("10.20.0.0/24"))
	office.Plug(router.Node, 1)
	office.Plug(pc, 7)
	router.Run("sysctl", "-w", "net.ipv4.ip_forward=1")
	pc.Run("ip", "route", "add", "default", "via", "10.20.0.1")
	router.Run("nft", "table ip line { chain in { type filter hook prerouting priority -450; iifname eth0 ip length > 1400 drop; }; }")
	g.Run("ip", "link", "set", "eth0", "gso_max_segs", "1")
	connect(t, lab, []*labtest.Client{router})
	conn, err := pc.Dial(netip.AddrPortFrom(server.LAN, labtest.EchoPort), recoverLimit)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := branchEchoes(conn); err != nil {
		t.Errorf("a megabyte to the server and back: %v", err)
	}
	lab.Eventually(recoverLimit, "the server learns the MTU", func() bool {
		_, _ = server.Try("", "ping", "-c1", "-W1", "-Mdo", "-s1350", "10.20.0.7")
		return strings.Contains(server.Run("ip", "route", "get", "10.20.0.7"), "mtu 1280")
	})
}
