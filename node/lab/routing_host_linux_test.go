//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabRoutingUplinks runs a gateway whose host has two links to the internet's router.
func TestLabRoutingUplinks(t *testing.T) {
	lab := newLab(t)
	router := lab.Node("router", labtest.Internet, 40)
	node := lab.Node("gw", 0, 0)
	for i := 1; i <= 2; i++ {
		link := lab.Segment(fmt.Sprint("uplink", i), netip.MustParsePrefix(fmt.Sprintf("198.18.%d.0/24", i)))
		link.Plug(router, 1)
		link.Plug(node, 2)
	}
	router.Run("sysctl", "net.ipv4.ip_forward=1")
	node.Run("sh", "-ec", "sysctl net.ipv4.conf.all.rp_filter=2; ip route add default via 198.18.2.1")
	router.Run("sysctl", "net.ipv4.conf.all.rp_filter=2")
	g := node.Gateway("gw", 0)
	g.Start("--public", "198.18.1.2:51820")
	g.WaitReady()
	home := lab.Home("laptop", labtest.PortKept)
	routeFromHome(home, "198.18.1.2", router)
	home.Stock(labtest.Module, g.AddDevice("laptop")).Up()
	ping := home.Ping(inner, pingEvery)
	lab.Eventually(20*time.Second, "the laptop connects on an asymmetric path", func() bool { return len(ping.Log().Replies) > 0 })

	change := func(what string, do func()) {
		began := time.Now()
		do()
		lab.Observe(time.Second)
		changed := time.Now()
		lab.Eventually(10*time.Second, what+": the laptop is back", func() bool {
			_, ok := ping.Log().FirstAfter(changed)
			return ok
		})
		gap, _ := ping.Log().Gap(began, time.Now())
		lab.Measure(gap <= 500*time.Millisecond, "%s: longest silence ≤ 0.5 s: %v", what, gap)
	}
	change("the default route moves to the link of arrival", func() { node.Run("ip", "route", "replace", "default", "via", "198.18.1.1") })
	change("the default route moves away", func() { node.Run("ip", "route", "replace", "default", "via", "198.18.2.1") })
	change("two default routes, and providers that drop foreign sources", func() {
		node.Run("ip", "route", "add", "default", "via", "198.18.1.1", "metric", "200")
		router.Run("nft", "table ip provider { chain in { type filter hook prerouting priority 0; iifname uplink2 ip saddr != 198.18.2.2 drop; }; }")
	})
}

// TestLabRoutingLargeTable measures an idle gateway and an idle client whose hosts have 100,000 routes, with two changes a second.
func TestLabRoutingLargeTable(t *testing.T) {
	const period = 65 * time.Second // includes the reads that are due once a minute
	lab := newLab(t)
	g := lab.Gateway("gw1")
	laptop := lab.Node("laptop", labtest.Internet, 41)
	var batch strings.Builder
	for i := range 100_000 {
		fmt.Fprintf(&batch, "route add %d.%d.%d.0/24 via 192.0.2.254\n", 20+i>>16, i>>8&255, i&255)
	}
	for _, n := range []*labtest.Node{g.Node, laptop} {
		if _, err := n.Try(batch.String(), "ip", "-batch", "-"); err != nil {
			t.Fatal(err)
		}
		n.Start("changes", nil, "sh", "-ec", `for i in $(seq 300); do
			ip route add 30.0.0.0/24 via 192.0.2.254; sleep 0.5; ip route del 30.0.0.0/24; sleep 0.5; done`)
	}
	g.Start("--public", g.Public().String())
	t.Log("the gateway is ready after", g.WaitReady())
	g.CLI("device", "add", "branch", "--networks", branchPrefix)
	dir := t.TempDir()
	file := filepath.Join(dir, "laptop.conf")
	if err := os.WriteFile(file, []byte(g.CLI("device", "add", "laptop")), 0o600); err != nil {
		t.Fatal(err)
	}
	client := laptop.Start("connect", nil, "unshare", "--mount", "sh", "-ec", privateEtc, dir, g.Program(), "connect", "--state", filepath.Join(dir, "state"), file)
	lab.Eventually(recoverLimit, "the laptop is connected", func() bool { return answersPing(laptop, inner.String()) })

	g.Run("ip", "route", "add", "10.0.0.0/8", "via", "192.0.2.253")
	lab.Eventually(recoverLimit, "the bypass follows a route that covers the branch", func() bool {
		return strings.Contains(g.Run("ip", "route", "get", "10.20.0.2", "ipproto", "udp", "sport", "51820"), "via 192.0.2.253")
	})
	lab.Observe(5 * time.Second) // the work of the start ends
	processes := []*labtest.Process{g.Process, client}
	before := []labtest.Usage{g.Process.Usage(), client.Usage()}
	lab.Observe(period)
	for i, p := range processes {
		u := p.Usage()
		share := 100 * float64(u.CPU-before[i].CPU) / float64(period)
		lab.Report(share <= 3, "%s takes ≤ 3 %% of a core: %.1f %%", p.Name, share)
		lab.Measure(u.RSS <= 90<<20, "%s takes ≤ 90 MB: %d MB", p.Name, u.RSS>>20)
	}
}
