package kernel

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/vpn/host"
	"gatemesh/vpn/tun"
)

func mustPrefixes(text string) (all []netip.Prefix) {
	for f := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParsePrefix(f))
	}
	return all
}

// The device of the test lives in a branch. The firewall is closed, and lets only tracked replies in.
func TestBranchesAndRoutedNetworks(t *testing.T) {
	n := newFirewallNet(t)
	n.in("sh", "-ec", docker+forwardChainCommand("drop", "ct state invalid drop; ct state established,related accept; iifname gatemesh0 ct state new accept"))
	n.set("net.ipv4.conf.all.rp_filter", "1")
	state := func() string {
		return n.in("sh", "-ec", "iptables-nft -S; nft -s list ruleset inet; ip route; ip -6 route")
	}
	before := state()
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.OpenFirewall = true
	o.Device = []netip.Addr{netip.MustParseAddr("10.20.0.9"), netip.MustParseAddr("fd20::9")}
	gw.must(o)
	set := func(networks Networks) {
		gw.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: networks}})
	}
	branches := mustPrefixes("10.20.0.0/16 10.20.0.0/24 fd20::/64")

	// A branch is masqueraded like a device.
	set(Networks{Branches: branches})
	gw.expectReachesLAN("1")

	// A routed network sees the branch's own addresses.
	n.run("ip", "-n", n.lan, "route", "add", "10.20.0.0/16", "via", "192.0.2.1")
	n.run("ip", "-n", n.lan, "route", "add", "fd20::/64", "via", "2001:db8::1")
	routed := Networks{Branches: branches, Routed: mustPrefixes("192.0.2.0/24 2001:db8::/64")}
	set(routed)
	for i, to := range []netip.AddrPort{lan4, lan6} {
		a := gw.must(helperRequest{Do: "dial", ID: "1", To: to})
		if !strings.HasPrefix(a.Text, fmt.Sprintf("from %s ", o.Device[i])) {
			t.Errorf("the routed server at %v reports %q, want the source %s", to, a.Text, o.Device[i])
		}
		if a.MSS > tun.DefaultMTU-40 {
			t.Errorf("the routed server at %v offers an MSS of %d, want at most %d", to, a.MSS, tun.DefaultMTU-40)
		}
	}
	written := n.in("nft", "-at", "list", "table", "inet", "gatemesh0")
	set(routed)
	if n.in("nft", "-at", "list", "table", "inet", "gatemesh0") != written {
		t.Error("the table was written again without a change")
	}

	// The device's address is kept for the host.
	routed.Kept = mustPrefixes("10.20.0.8/30")
	set(routed)
	if route := n.in("sh", "-c", "ip route get 10.20.0.9 2>&1; true"); strings.Contains(route, "gatemesh0") {
		t.Errorf("the route to a kept address is %q, want none into the tunnel", route)
	}
	gw.expectBlocked("from a kept address", lan4)

	set(Networks{})
	if got := state(); strings.Contains(got, "10.20.") || strings.Contains(got, "routed") {
		t.Errorf("without networks, the host still has their rules or routes:\n%s", got)
	}
	set(routed)
	gw.kill()
	gw = startHelper(t, n.gw)
	gw.must(o)
	gw.must(helperRequest{Do: "close", ID: "1"})
	if got := state(); got != before {
		t.Errorf("after a kill, a start and Close, the host has:\n%s\nwant:\n%s", got, before)
	}
}

// The gateway leaves the sources of NoNAT alone, so the host's own NAT decides.
func TestNoNAT(t *testing.T) {
	n := newFirewallNet(t)
	n.run("ip", "-n", n.lan, "route", "add", "default", "via", "192.0.2.1")
	n.run("ip", "-n", n.lan, "route", "add", "default", "via", "2001:db8::1")
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	check := func(noNAT string, want4, want6 any) {
		t.Helper()
		gw.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: Networks{NoNAT: mustPrefixes(noNAT)}}})
		for to, want := range map[netip.AddrPort]any{lan4: want4, lan6: want6} {
			if a := gw.must(helperRequest{Do: "dial", ID: "1", To: to}); !strings.HasPrefix(a.Text, fmt.Sprintf("from %s ", want)) {
				t.Errorf("no NAT for %s: the server saw %q, want %s", noNAT, a.Text, want)
			}
		}
	}
	check(o.Device[1].String()+"/128", "192.0.2.1", o.Device[1])
	check("0.0.0.0/0 ::/0", o.Device[0], o.Device[1])
	n.in("nft", "table ip own { chain out { type nat hook postrouting priority srcnat; oifname g0 masquerade; }; }")
	check("0.0.0.0/0 ::/0", "192.0.2.1", o.Device[1])
}

func TestReadHostUse(t *testing.T) {
	n := newTestNet(t)
	n.in("sh", "-ec", "ip route add default via 192.0.2.2; ip route add 10.0.0.0/8 via 192.0.2.2; ip route add fd30::/48 via 2001:db8::2")
	local, remote, _ := strings.Cut(startHelper(t, n.gw).must(helperRequest{Do: "use"}).Text, "\n")
	for _, want := range []string{"192.0.2.0/24 dev g0", "own address 2001:db8::1", "next hop 192.0.2.2", "next hop 2001:db8::2"} {
		if !strings.Contains(local, want) {
			t.Errorf("ReadHostUse().Local = %s, want %q in it", local, want)
		}
	}
	if want := "[10.0.0.0/8 via 192.0.2.2 dev g0 fd30::/48 via 2001:db8::2 dev g0]"; remote != want {
		t.Errorf("ReadHostUse().Remote = %s, want %s", remote, want)
	}
}

// The routes for a routing daemon exist only with AnnounceNow. The host receives at the shared address in any case.
func TestAnnouncement(t *testing.T) {
	n := newTestNet(t)
	gw := startHelper(t, n.gw)
	gw.must(openRequest(t, 1))
	state := func() string {
		lines := strings.Split(n.in("sh", "-ec", "ip -o address show dev gatemesh0 | cut -d' ' -f5-7; ip route show table all dev gatemesh0"), "\n")
		slices.Sort(lines)
		return strings.Join(lines, "\n")
	}
	before := state()
	for _, c := range []struct {
		name     string
		shared   string
		announce Announce
		routes   int // to announce: a pool and a branch of each family
	}{
		{"not announced yet", "203.0.113.1", AnnounceLater, 0},
		{"announced", "203.0.113.1", AnnounceNow, 4},
		{"announced with an IPv6 address", "2001:db8:7::1", AnnounceNow, 4},
		{"withdrawn", "203.0.113.2", AnnounceLater, 0},
	} {
		networks := Networks{Branches: mustPrefixes("10.20.0.0/16 fd20::/64"), Shared: netip.MustParseAddr(c.shared), Announce: c.announce}
		gw.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: networks}})
		now := state()
		if got := strings.Count(now, "proto 103"); got != c.routes {
			t.Errorf("%s: %d routes are announced, want %d:\n%s", c.name, got, c.routes, now)
		}
		if strings.Count(now, "proto static") != 1 || !strings.Contains(now, "local "+c.shared) {
			t.Errorf("%s: the interface has:\n%s\nwant one static route, the local route to %s", c.name, now, c.shared)
		}
		if fault := gw.must(helperRequest{Do: "check", ID: "1"}).Text; fault != "<nil>" {
			t.Errorf("%s: the status has the fault %q, want none", c.name, fault)
		}
		if got := state(); got != now {
			t.Errorf("%s: after a check, the interface has:\n%s\nwant, as before:\n%s", c.name, got, now)
		}
	}

	// The status names another interface that has the shared address.
	for link, want := range map[string]string{"gatemesh0": "", "lo": "lo"} {
		n.in("ip", "address", "add", "203.0.113.2/32", "dev", link)
		if got := gw.must(helperRequest{Do: "shared on", ID: "1"}).Text; got != want {
			t.Errorf("with the shared address on %s, Status().SharedOn = %q, want %q", link, got, want)
		}
		n.in("ip", "address", "del", "203.0.113.2/32", "dev", link)
	}
	gw.must(helperRequest{Do: "networks", ID: "1"})
	if after := state(); after != before {
		t.Errorf("without networks, the interface has:\n%s\nwant:\n%s", after, before)
	}
}

func TestPlanWatchesItsRoutes(t *testing.T) {
	c := openRequest(t, 1).Config
	c.Networks.Branches = mustPrefixes("10.20.0.0/16")
	p := c.plan(host.State{})
	if len(p.Routes) < 2 {
		t.Fatalf("the plan has the routes %v, want at least 2", p.Routes)
	}
	for _, r := range p.Routes {
		if !slices.ContainsFunc(p.Watched, host.PrefixOf(r.Dst).Overlaps) {
			t.Errorf("in a large table, a route that replaces %s goes unnoticed", r.Dst)
		}
	}
}
