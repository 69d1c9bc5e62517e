//go:build lab

package lab_test

import (
	"net/netip"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// A branch's line drops large frames. With --mtu a PC behind the router exchanges data with a server, and the server learns the
// MTU from a large ping.
func TestLabBranchMTU(t *testing.T) {
	for _, plane := range []string{"tun", "userspace"} {
		t.Run(plane, func(t *testing.T) { branchMTU(t, plane) })
	}
}

func branchMTU(t *testing.T, plane string) {
	lab := newLab(t)
	g := lab.Gateway("gw1")
	server := lab.Host("server")
	pc := lab.Node("pc", 0, 0)
	g.Start("--name", g.Name, "--dataplane", plane)
	g.WaitReady()
	servers := netip.PrefixFrom(server.LAN, 24).Masked()
	router := lab.Client("br", g.AddDevice("br", "--networks", "10.20.0.0/24,fd20::/64", "--mtu", "1280", "--allowed-ips", "cluster,"+servers.String()))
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
	if plane == "userspace" { // the server cannot begin a flow
		return
	}
	lan6 := lab.Segment("lan6", netip.MustParsePrefix("fd99::/64"))
	lan6.Plug(g.Node, 1)
	lan6.Plug(server.Node, 2)
	g.CLI("network", "add", "servers", servers.String()+",fd99::/64", "--via", g.Name, "--routed")
	server.Run("sh", "-ec", "ip route add 10.20.0.0/24 via "+g.LAN.String()+"; ip route add fd20::/64 via fd99::1")
	for _, pc := range []string{"10.20.0.7", "fd20::7"} {
		lab.Eventually(recoverLimit, "the server learns the MTU to "+pc, func() bool {
			_, _ = server.Try("", "ping", "-c1", "-W1", "-Mdo", "-s1350", pc)
			return strings.Contains(server.Run("ip", "route", "get", pc), "mtu 1280")
		})
	}
}
