package kernel

import (
	"fmt"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
)

// The gateway's own WireGuard datagrams for an address in a branch take the host's route, not the tunnel. The policy
// rules for that exist only while there are branches.
func TestBypass(t *testing.T) {
	n := newTestNet(t)
	n.in("sh", "-ec", "ip route add default via 192.0.2.2; ip route add default via 192.0.2.9 metric 5; ip route add default via 2001:db8::2")
	n.set("net.ipv4.conf.all.rp_filter", "1")
	rules := func() string {
		return n.in("sh", "-ec", "ip rule; ip -6 rule; ip route show table all | grep 'table 17' || true")
	}
	before := rules()
	expectNoBypass := func(when string) {
		t.Helper()
		if got := rules(); got != before {
			t.Errorf("%s, the policy rules and bypass routes are:\n%s\nwant:\n%s", when, got, before)
		}
	}
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.Port = 51820
	gw.must(o)
	expectNoBypass("without branches")

	// With branches, only datagrams from the gateway's port leave by the host's routes.
	branches := helperRequest{Do: "networks", ID: "1", Config: Config{Networks: Networks{Branches: mustPrefixes("10.20.0.0/16 fd20::/64")}}}
	gw.must(branches)
	check := func(when string, want map[string]string) {
		t.Helper()
		if fault := gw.must(helperRequest{Do: "check", ID: "1"}).Text; fault != "<nil>" {
			t.Errorf("%s: the status has the fault %q, want none", when, fault)
		}
		for query, route := range want {
			if got := n.in("sh", "-c", "ip route get "+query+" 2>&1; true"); !strings.Contains(got, route) {
				t.Errorf("%s: the route to %s is %q, want %q", when, query, got, route)
			}
		}
	}
	const own4, own6 = "10.20.0.2 ipproto udp sport 51820", "fd20::2 ipproto udp sport 51820"
	check("at first", map[string]string{
		own4:                                     "via 192.0.2.2",
		own6:                                     "via 2001:db8::2",
		"10.20.0.2 ipproto udp sport 53":         "gatemesh0",
		"fd20::2 ipproto tcp sport 51820":        "gatemesh0",
		own4 + " from 192.0.2.2 iif g0":          "gatemesh0", // a neighbour's own WireGuard
		own4 + " oif gatemesh0":                  "gatemesh0",
		own6 + " from 2001:db8::1 oif gatemesh0": "gatemesh0",
		// The reverse path filter.
		"192.0.2.1 from 10.20.0.2 iif g0 ipproto udp dport 51820":        "local",
		"192.0.2.1 from 10.20.0.2 iif g0 ipproto udp dport 53":           "Invalid",
		"192.0.2.1 from 10.20.0.2 iif gatemesh0 ipproto udp dport 51820": "local",
	})
	if use := gw.must(helperRequest{Do: "use"}).Text; strings.Contains(use, "table 17") {
		t.Errorf("the bypass counts as the host's own routes: %s", use)
	}

	// The bypass follows the host's routes, and a deleted rule comes back.
	n.in("sh", "-ec", `ip route add 10.0.0.0/8 via 192.0.2.3; ip route add 10.20.7.0/24 via 192.0.2.4; ip rule del pref 32765
		ip route add fd00::/8 nexthop via 2001:db8::3 nexthop via 2001:db8::4`)
	check("after the host has changed", map[string]string{
		own4:                                "via 192.0.2.3",
		"10.20.7.2 ipproto udp sport 51820": "via 192.0.2.4",
		own6 + " fibmatch":                  "via 2001:db8::4",
	})

	gw.must(helperRequest{Do: "networks", ID: "1"})
	expectNoBypass("after the last branch is gone")

	gw.must(branches)
	gw.kill()
	gw = startHelper(t, n.gw)
	o.Config.Port++
	gw.must(o)
	expectNoBypass("after a kill and a start with another port")

	gw.must(branches)
	gw.kill()
	gw = startHelper(t, n.gw)
	o.Config.StateDir = t.TempDir()
	gw.must(o)
	expectNoBypass("after a kill and a start without the record")

	gw.must(branches)
	gw.must(helperRequest{Do: "close", ID: "1"})
	expectNoBypass("after Close")
	if log := gw.stderr.String(); strings.Contains(log, "WARN") {
		t.Errorf("the gateway has logged a warning, want none:\n%s", log)
	}
}

// If the bypass cannot be set up, here because rp_filter is read-only, the gateway goes on and its status says why.
func TestBypassFails(t *testing.T) {
	n := newTestNet(t)
	testenv.NeedPrograms(t, "nsenter", "mount")
	n.set("net.ipv4.conf.all.rp_filter", "1")
	before := n.state()
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.Port = 51820
	gw.must(o)
	const file = "/proc/sys/net/ipv4/conf/gatemesh0/rp_filter"
	n.run("nsenter", "-m", "-n", "-t", fmt.Sprint(gw.cmd.Process.Pid), "mount", "--bind", "-r", file, file) // `ip netns exec` has made the mounts private
	gw.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: Networks{Branches: mustPrefixes("10.20.0.0/16")}}})
	if got := gw.must(helperRequest{Do: "check", ID: "1"}).Text; !strings.Contains(got, "rp_filter") {
		t.Errorf("the status has the fault %q, want one that names rp_filter", got)
	}
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
}
