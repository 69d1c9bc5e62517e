package network

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/network/natsync"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

func TestOrderExits(t *testing.T) {
	for want, all := range map[string][]candidate{
		"dcba": {{fitness: peers.Fit, distance: 2, rtt: 9}, {fitness: peers.Fit, distance: 2, rtt: 5}, {fitness: peers.Fit, distance: 1, rtt: 7}, {fitness: peers.Fit}},
		"cab":  {{fitness: peers.Reluctant}, {fitness: peers.Fit, reachability: peers.ProbeDoubtful}, {fitness: peers.Fit, distance: 2}, {fitness: peers.Fit, reachability: peers.ProbeFailing}, {}},
		"ba":   {{fitness: peers.Fit, masquerades: true}, {fitness: peers.Fit, distance: 2}},
		"ab":   {{fitness: peers.Fit, reachability: peers.ProbeFailing}, {fitness: peers.Fit, reachability: peers.ProbeFailing}, {reachability: peers.ProbeAnswered}},
	} {
		for i := range all {
			all[i].reachability = cmp.Or(all[i].reachability, peers.ProbeAnswered)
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
	routes := routesOf(model.Network{Routes: []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}}, []candidate{{}, {node: gateway.ID{2}, mesh: mesh}}, nil)
	if len(routes) != 2 || routes[1].Prefix.String() != "10.99.0.2/32" || len(routes[1].Exits) != 1 || routes[1].Exits[0][0] != 2 {
		t.Error(routes)
	}
}

func TestPlanBranches(t *testing.T) {
	uses := func(text string) (all []kernel.Use) {
		for f := range strings.FieldsSeq(text) {
			f, learned := strings.CutPrefix(f, "ospf:")
			all = append(all, kernel.Use{Prefix: netip.MustParsePrefix(f), Text: f, Learned: learned})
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
		{"announced by another gateway", "", "ospf:10.20.0.0/16", "", "[]"},
		{"a learned part", "", "ospf:10.20.7.0/24", "", "[10.20.7.0/24]"},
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
	network := func(prefix string, routed bool, via gateway.ID) model.Network {
		return model.Network{Routes: []netip.Prefix{netip.MustParsePrefix(prefix)}, Routed: routed, Via: []gateway.ID{via}}
	}
	networks := []model.Network{network("10.1.0.0/16", true, self), network("10.2.0.0/16", true, other), network("10.3.0.0/16", false, other)}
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
	reporting := func(r peers.Probes) peers.Gateway {
		return peers.Gateway{Contact: peers.Contact{Presence: peers.Up}, Report: peers.Report{Probes: r}}
	}
	down := func(p peers.Presence) peers.Gateway { return peers.Gateway{Contact: peers.Contact{Presence: p}} }
	fit, unfit := reporting(peers.Probes{Fitness: peers.Fit}), reporting(peers.Probes{})
	cutOff, closing := reporting(peers.Probes{Fitness: peers.Reluctant, CutOff: true}), reporting(peers.Probes{Fitness: peers.Closing})
	silent, exited, stopped := down(peers.Silent), down(peers.Refused), down(peers.Stopped)
	for name, c := range map[string]struct {
		changes         []peers.Gateway
		userspace       bool
		waits, newWaits time.Duration
	}{
		"silent":                   {[]peers.Gateway{silent}, false, silenceWait, 0},
		"exited":                   {[]peers.Gateway{exited}, false, restartWait, 0},
		"exited in userspace":      {[]peers.Gateway{exited}, true, 0, 0},
		"silent in userspace":      {[]peers.Gateway{silent}, true, silenceWait, 0},
		"silent, then exited":      {[]peers.Gateway{silent, exited}, false, restartWait, 0},
		"unfit":                    {[]peers.Gateway{unfit}, false, silenceWait, 0},
		"back, but unfit":          {[]peers.Gateway{exited, unfit}, false, restartWait, 0},
		"cut off":                  {[]peers.Gateway{cutOff}, false, 0, 0},
		"exited when it was lost":  {[]peers.Gateway{cutOff, exited}, false, 0, 0},
		"stopped":                  {[]peers.Gateway{stopped}, false, restartWait, newFlowWait},
		"stopped, and starting":    {[]peers.Gateway{stopped, unfit}, false, restartWait, newFlowWait},
		"stopped in userspace":     {[]peers.Gateway{stopped}, true, 0, 0},
		"stopped after closing":    {[]peers.Gateway{closing, stopped}, false, restartWait, 0},
		"restarted, and then dead": {[]peers.Gateway{stopped, fit, exited}, false, restartWait, 0},
	} {
		g, d := fit, deadlines{}
		for _, next := range c.changes {
			g, d = next, nextDeadlines(d, g, next, !c.userspace, now)
		}
		for _, after := range []time.Duration{0, max(c.newWaits-1, 0), c.newWaits, max(c.waits-1, 0), c.waits} {
			want := vpn.ExitLost
			if after < c.newWaits {
				want = vpn.ExitRestarting
			} else if after < c.waits {
				want = vpn.ExitAway
			}
			if got := exitState(g, d, now.Add(after)); got != want {
				t.Errorf("%s: after %v the state is %d, want %d", name, after, got, want)
			}
		}
		if exitState(fit, d, now.Add(time.Hour)) != vpn.ExitUp {
			t.Errorf("%s: the gateway does not carry flows again", name)
		}
	}
}

func TestIsDistant(t *testing.T) {
	at := func(site string, links ...string) model.Gateway {
		g := model.Gateway{Site: site}
		for _, l := range links {
			g.Links = append(g.Links, netip.MustParsePrefix(l))
		}
		return g
	}
	for name, c := range map[string]struct {
		self, other model.Gateway
		want        bool
	}{
		"one LAN":               {at("", "10.1.0.0/24", "192.0.2.0/24"), at("", "10.1.0.0/24", "10.2.0.0/24"), false},
		"two LANs":              {at("", "10.1.0.0/24"), at("", "10.2.0.0/24"), true},
		"two LANs of one site":  {at("a", "10.1.0.0/24"), at("a", "10.2.0.0/24"), false},
		"equal LANs, two sites": {at("a", "10.1.0.0/24"), at("b", "10.1.0.0/24"), true},
	} {
		if got := isDistant(c.self, c.other); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}

// A busy host may refuse connections only after its gateway has been found silent. That must still change how long flows wait.
func TestExitFollowsLateRefusal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		member := mesh.Member{ID: gateway.ID{2}, Key: make([]byte, 32), Status: mesh.Failed}
		var state vpn.ExitState
		x := NewExits(ExitsConfig{Self: gateway.ID{1}, Peers: new(peers.Tracker)})
		x.set, x.setNAT = func(e vpn.Exits) { state = e.Gateways[member.ID].State }, func([]natsync.Address) {}
		x.gateways = map[gateway.ID]model.Gateway{member.ID: {Dataplane: "userspace"}} // its mappings end with its process
		for _, want := range []vpn.ExitState{vpn.ExitAway, vpn.ExitLost} {
			x.cfg.Peers.Apply(peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: member}})
			x.Report(peers.Reluctant, false) // the next heartbeat; in a pair of gateways nothing calls OnPeers
			if state != want {
				t.Errorf("exited: %t; the state is %v, want %v", member.Exited, state, want)
			}
			member.Exited = true
		}
	})
}
