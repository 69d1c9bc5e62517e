//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// A branch's router reaches the gateways over a line without NAT, from an address in its own network. Then its gateway dies.
func TestLabBranchSendsFromItsNetwork(t *testing.T) {
	for _, filter := range []string{"0", "1"} {
		t.Run("rp_filter="+filter, func(t *testing.T) { branchSendsFromItsNetwork(t, filter) })
	}
}

func branchSendsFromItsNetwork(t *testing.T, filter string) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	line := lab.Node("line", labtest.Internet, 40)
	router := lab.Node("router", 0, 0)
	site := lab.Segment("site", netip.MustParsePrefix("10.20.0.0/24"))
	site.Plug(line, 1)
	site.Plug(router, 2)
	line.Run("sysctl", "-w", "net.ipv4.ip_forward=1")
	router.Run("ip", "route", "add", "default", "via", "10.20.0.1")
	for _, g := range gws {
		g.Run("ip", "route", "replace", "default", "via", line.Addr.String())
		g.Run("sysctl", "-w", "net.ipv4.conf.all.rp_filter="+filter)
	}
	conf := gws[0].AddDevice("br", "--networks", "10.20.0.0/24")
	waitEnrolled(lab, gws)
	lab.Observe(time.Second) // the hosts route the branch
	router.Stock(labtest.Module, conf).Up()
	answered := func() bool { return answersPing(router, inner.String()) }
	lab.Eventually(recoverLimit, "the router is connected", answered)
	lab.Observe(3 * time.Second) // the successor gets the keys
	serving := servingNames(gws[0])["br"]
	i := slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == serving })
	lab.Must(i >= 0, "a gateway serves the router: %q", serving)
	gws[i].Kill()
	t.Logf("back after %v", lab.Eventually(recoverLimit, "the router is served again", answered))
	lab.Observe(2 * time.Second)
	for _, g := range slices.Delete(gws, i, i+1) {
		var links []struct {
			Stats64 struct{ TX struct{ Bytes int } }
		}
		if err := json.Unmarshal([]byte(g.Run("ip", "-s", "-j", "link", "show", "gatemesh0")), &links); err != nil {
			t.Fatal(err)
		}
		sent := links[0].Stats64.TX.Bytes // pings and the probes of paths
		lab.Must(sent < 1<<20, "%s sends less than 1 MiB into its TUN, so nothing loops: %d bytes", g.Name, sent)
	}
}

// A laptop with WireGuard on is in an office whose router sends everything into the tunnel. The laptop's datagrams come out of
// the gateway's TUN, and the answers have to go back that way.
func TestLabDeviceBehindBranch(t *testing.T) {
	lab := newLab(t)
	g := lab.Gateway("gw1")
	line := lab.Node("line", labtest.Internet, 40)
	own := lab.Segment("own", prefixList("198.51.100.0/24 2001:db8:51::/64")...)
	public := own.Plug(g.Node, 1)
	own.Plug(line, 2)
	g.Run("sh", "-ec", "ip route replace default via 198.51.100.2; ip route replace default via 2001:db8:51::2; sysctl -w net.ipv4.conf.all.rp_filter=1")
	g.Start("--name", g.Name, "--public", g.Public().String())
	g.WaitReady()
	router := lab.Client("br", g.AddDevice("br", "--networks", "10.20.0.0/24,fd20::/64", "--allowed-ips", "cluster,198.51.100.0/24,2001:db8:51::/64"))
	office := lab.Segment("office", prefixList("10.20.0.0/24 fd20::/64")...)
	office.Plug(router.Node, 1)
	router.Run("sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	connect(t, lab, []*labtest.Client{router})
	for i, address := range public {
		name := fmt.Sprint("laptop", i)
		laptop := lab.Node(name, 0, 0)
		office.Plug(laptop, 7+i)
		laptop.Run("sh", "-ec", "ip route add 198.51.100.0/24 via 10.20.0.1; ip route add 2001:db8:51::/64 via fd20::1")
		conf := g.AddDevice(name, "--allowed-ips", inner.String()+"/32").WithoutBackupPeers()
		laptop.Stock(labtest.Module, conf.Toward(netip.AddrPortFrom(address, labtest.WireGuardPort))).Up()
		lab.Eventually(recoverLimit, "the laptop is connected at "+address.String(), func() bool { return answersPing(laptop, inner.String()) })
	}
}
