//go:build lab

package lab_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/labtest"
)

// A branch's router reaches the gateways over a line without NAT, from an address in its own network. Then its gateway dies.
func TestLabBranchSendsFromItsNetwork(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	line, router := lab.Node("line", labtest.Internet, 40), lab.Node("router", 0, 0)
	site := lab.Segment("site", netip.MustParsePrefix("10.20.0.0/24"))
	site.Plug(line, 1)
	site.Plug(router, 2)
	line.Run("sysctl", "-w", "net.ipv4.ip_forward=1")
	router.Run("ip", "route", "add", "default", "via", "10.20.0.1")
	for _, g := range gws {
		g.Run("ip", "route", "replace", "default", "via", line.Addr.String())
		g.Run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=1")
	}
	conf := gws[0].AddDevice("br", "--networks", "10.20.0.0/24")
	waitEnrolled(lab, gws)
	lab.Observe(time.Second) // the hosts route the branch
	router.Stock(labtest.Module, conf).Up()
	answered := func() bool { return answersPing(router, inner.String()) }
	lab.Eventually(recoverLimit, "the router is connected", answered)
	lab.Observe(3 * time.Second) // the successor gets the keys
	owner := ownerNames(gws[0])["br"]
	for _, g := range gws {
		if g.Name == owner {
			g.Kill()
			t.Logf("back after %v", lab.Eventually(recoverLimit, "the router is served again", answered))
			return
		}
	}
	t.Fatalf("the router is served by %q", owner)
}
