package network

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

func TestOrderExits(t *testing.T) {
	for want, all := range map[string][]candidate{
		"dcba": {{fitness: Fit, distance: 2, rtt: 9}, {fitness: Fit, distance: 2, rtt: 5}, {fitness: Fit, distance: 1, rtt: 7}, {fitness: Fit}},
		"cab":  {{fitness: Reluctant}, {fitness: Fit, reachability: doubtful}, {fitness: Fit, distance: 2}, {fitness: Fit, reachability: unreached}, {}},
		"ba":   {{fitness: Fit, masquerades: true}, {fitness: Fit, distance: 2}},
		"ab":   {{fitness: Fit, reachability: unreached}, {fitness: Fit, reachability: unreached}, {reachability: reached}},
	} {
		for i := range all {
			all[i].node[0] = byte('a' + i)
		}
		var got []byte
		for _, c := range orderExits(all) {
			got = append(got, c.node[0])
		}
		if string(got) != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
}

func TestExitsOwnAddress(t *testing.T) {
	mesh := []netip.AddrPort{netip.MustParseAddrPort("192.0.2.2:7946"), netip.MustParseAddrPort("10.99.0.2:7946")}
	routes := routesOf(cluster.Network{Routes: []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}}, []candidate{{}, {node: gateway.ID{2}, mesh: mesh}}, nil)
	if len(routes) != 2 || routes[1].Prefix.String() != "10.99.0.2/32" || len(routes[1].Exits) != 1 || routes[1].Exits[0][0] != 2 {
		t.Error(routes)
	}
}

func TestSteadyRTT(t *testing.T) {
	var steady time.Duration
	for _, step := range [][2]time.Duration{{1, 1}, {3, 1}, {40, 40}, {49, 40}, {31, 40}, {20, 20}} {
		if steady = steadyRTT(steady, step[0]*time.Millisecond); steady != step[1]*time.Millisecond {
			t.Errorf("after %d ms: %v", step[0], steady)
		}
	}
}

func TestProbeHistory(t *testing.T) {
	for answers, want := range map[string]string{"+-+--+-+++": "0000111110", "-----+----+++": "1112211112110"} {
		h, got := newProbeHistory(), ""
		for _, a := range answers {
			h = h.after(a == '+')
			got += fmt.Sprint(h.reachability)
		}
		if got != want {
			t.Errorf("%s: %s, want %s", answers, got, want)
		}
	}
}

func TestProbe(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	to := netip.MustParseAddrPort(l.Addr().String())
	open := Probe(ctx, to)
	if l.Close(); open != nil || Probe(ctx, to) == nil {
		t.Errorf("an open port: %v; or a closed one passes", open)
	}
	if err := Probe(ctx, netip.AddrPortFrom(to.Addr(), 0)); err != nil && strings.Contains(err.Error(), "not permitted to ping") {
		testenv.Missing(t, "this test needs to send pings: %v", err)
	} else if err != nil {
		t.Error(err)
	}
}

func FuzzExitReport(f *testing.F) {
	f.Add([]byte(exitReport{byte(Fit)}.with("servers", doubtful)))
	f.Add([]byte{2, 1})
	f.Fuzz(func(t *testing.T, b []byte) {
		if r := exitReport(b); r.fitness() > Fit || r.reachability("servers") > unreached {
			t.Error(b)
		}
	})
}

func TestPlanBranches(t *testing.T) {
	uses := func(text string) (all []kernel.Use) {
		for f := range strings.FieldsSeq(text) {
			all = append(all, kernel.Use{Prefix: netip.MustParsePrefix(f), Text: f})
		}
		return all
	}
	lan := []netip.Prefix{netip.MustParsePrefix("10.20.0.0/16")}
	branches := []cluster.Branch{{Name: "br1", Prefixes: lan, Networks: lan}}
	var plan hostPlan
	for _, step := range []struct{ what, local, remote, peers, kept string }{
		{"a peer from before", "", "10.0.0.0/8", "10.20.0.7/32", "[10.20.0.7/32]"},
		{"a peer through the tunnel", "", "", "10.20.0.7/32 10.20.0.8/32", "[10.20.0.7/32]"},
		{"it has hung up", "192.0.2.0/24", "", "10.20.0.8/32", "[]"},
		{"parts", "10.20.0.53/32", "10.20.7.0/24", "", "[10.20.0.53/32 10.20.7.0/24]"},
		{"the same route", "", "10.20.0.0/16", "", "[10.20.0.0/16]"},
		{"the host's LAN", "10.0.0.0/8 10.20.0.1/32", "", "", "[10.20.0.0/16]"},
	} {
		plan = planBranches(branches, kernel.HostUse{Local: uses(step.local), Remote: uses(step.remote), Peers: uses(step.peers)}, plan)
		if fmt.Sprint(plan.Kept) != step.kept || (plan.check(nil) == nil) != (step.kept == "[]") {
			t.Errorf("%s: the host keeps %v, and says %v", step.what, plan.Kept, plan.check(nil))
		}
	}
}

// A gateway that is no exit of a routed network may still be a host in it.
func TestPlanHasAllRoutedNetworks(t *testing.T) {
	self, other := gateway.ID{1}, gateway.ID{2}
	network := func(prefix string, routed bool, via gateway.ID) cluster.Network {
		return cluster.Network{Routes: []netip.Prefix{netip.MustParsePrefix(prefix)}, Routed: routed, Via: []gateway.ID{via}}
	}
	networks := []cluster.Network{network("10.1.0.0/16", true, self), network("10.2.0.0/16", true, other), network("10.3.0.0/16", false, other)}
	for virtual, want := range map[bool]string{false: "[10.1.0.0/16] [10.2.0.0/16]", true: "[10.1.0.0/16 10.2.0.0/16] []"} {
		var plan hostPlan
		plan.addRouted(networks, self, virtual)
		if got := fmt.Sprint(plan.Routed, plan.RoutedByOthers); got != want {
			t.Errorf("with a virtual address: %t; got %s, want %s", virtual, got, want)
		}
	}
}

func TestExitStates(t *testing.T) {
	now := time.Now()
	fit, unfit, cutOff := exitReport{byte(Fit)}, exitReport{byte(Unfit)}, exitReport{byte(Reluctant) | cutOffBit}
	up := exitPeer{}.reporting(fit, now.Add(-time.Hour))
	for name, c := range map[string]struct {
		peer  exitPeer
		waits time.Duration
	}{
		"silent":                  {up.down(false, true, now), silenceWait},
		"exited":                  {up.down(true, true, now), restartWait},
		"exited in userspace":     {up.down(true, false, now), 0},
		"silent in userspace":     {up.down(false, false, now), silenceWait},
		"unfit":                   {up.reporting(unfit, now), silenceWait},
		"back, but unfit":         {up.down(true, true, now).reporting(unfit, now.Add(time.Second)), restartWait},
		"cut off":                 {up.reporting(cutOff, now), 0},
		"exited when it was lost": {up.reporting(cutOff, now).down(true, true, now), 0},
	} {
		if c.peer.state(now.Add(c.waits)) != vpn.ExitLost || (c.waits > 0 && c.peer.state(now.Add(c.waits-1)) != vpn.ExitAway) {
			t.Errorf("%s: %+v, want flows to wait for %v", name, c.peer, c.waits)
		}
		if c.peer.reporting(fit, now.Add(time.Hour)).state(now.Add(time.Hour)) != vpn.ExitUp {
			t.Errorf("%s: the gateway does not carry flows again", name)
		}
	}
}
