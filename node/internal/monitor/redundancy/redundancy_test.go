package redundancy

import (
	"strings"
	"testing"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/session"
)

func nodesOf(names string) (nodes []gateway.ID) {
	for _, name := range strings.Fields(names) {
		nodes = append(nodes, gateway.ID{name[0]})
	}
	return nodes
}

func TestAssess(t *testing.T) {
	on := func(names string, devices, capacity int) host {
		return host{
			nodes:     nodesOf(names),
			gateways:  strings.Fields(names),
			accepting: strings.Fields(names),
			devices:   devices,
			load:      devices,
			capacity:  capacity,
		}
	}
	absent := func(name string, p peers.Presence) (g peers.Gateway) { g.Name, g.Presence = name, p; return g }
	drained := func(name string, devices int) host { return host{gateways: []string{name}, devices: devices} }
	for _, c := range []struct {
		hosts   []host
		absent  []peers.Gateway
		unsafe  string // the gateways that must not fail; "-": none, but the answer is still no
		because string
	}{
		{[]host{on("a", 5, 10)}, nil, "a", "a is the only running gateway"},
		{[]host{on("a", 0, 10), on("b", 0, 10)}, nil, "", "b would have room for 10 devices"},
		{[]host{on("a", 6, 10), on("b", 4, 20)}, nil, "", "a would serve 10 devices at 100 % of its capacity"},
		{[]host{on("a", 6, 10), on("b", 5, 20)}, nil, "b", "a would have 11 devices but capacity for only 10 if b failed"},
		{[]host{on("a", 9, 10), on("b", 9, 10), on("c", 0, 10)}, nil, "", "the others would serve 18 devices at 90 % of their capacity"},
		{[]host{on("a b", 2, 20)}, nil, "a b", "a and b run on one host, and would fail together"},
		{[]host{on("a b", 8, 20), on("c", 2, 10)}, nil, "", "c would serve 10 devices at 100 % of its capacity"},
		{[]host{on("a b", 9, 20), on("c", 2, 10)}, nil, "a b", "c would have 11 devices but capacity for only 10 if the host of a and b failed"},
		{[]host{on("a", 1, 10), drained("b", 1)}, nil, "a", "no gateway would accept devices if a failed: b is drained or not ready"},
		{[]host{on("a", 1, 10)}, []peers.Gateway{absent("b", peers.Stopped)}, "a", "a is the only running gateway; b is down already"},
		{
			[]host{on("a", 1, 10), on("b", 1, 10)},
			[]peers.Gateway{absent("c", peers.Stopped), absent("d", peers.Silent)},
			"-", "a cannot see d, which may have failed or may be serving devices across a network split",
		},
	} {
		v := assess(situation{self: "a", hosts: c.hosts, absent: c.absent})
		var unsafe []string
		for _, l := range v.losses {
			if !l.Safe {
				unsafe = append(unsafe, l.Gateway)
			}
		}
		if v.because != c.because {
			t.Errorf("assess gives the reason %q, want %q", v.because, c.because)
		}
		if want := c.unsafe == ""; v.yes != want {
			t.Errorf("%s: assess answers %v, want %v", c.because, v.yes, want)
		}
		if v.yes != (v.hint == "") {
			t.Errorf("%s: assess answers %v with the hint %q, want a hint exactly for no", c.because, v.yes, v.hint)
		}
		if got, want := strings.Join(unsafe, " "), strings.Trim(c.unsafe, "-"); got != want {
			t.Errorf("%s: the unsafe losses are %q, want %q", c.because, got, want)
		}
	}
}

func TestAssessNeeds(t *testing.T) {
	var living []session.Gateway // a and b share a host
	for i, n := range nodesOf("a b c d") {
		living = append(living, session.Gateway{Node: n, Host: uint64(max(i, 1)), Takes: true, Sessions: 1, Capacity: 9})
	}
	thing := func(subject, providers string) need {
		return need{subject: subject, providers: nodesOf(providers), hint: "h"}
	}
	devices := func(n int, providers string, uncertain bool, names ...string) need {
		return need{devices: n, names: names, providers: nodesOf(providers), uncertain: uncertain, hint: "h"}
	}
	for _, c := range []struct {
		needs     []need
		defective string
		because   string
	}{
		{[]need{thing("x", "a c"), thing("y", "c d")}, "", "the others would serve 4 devices at 23 % of their capacity"},
		{[]need{thing("x", "a b")}, "", "x would be unreachable if the host of a and b failed"},
		{[]need{thing("x", "c"), thing("y", "c"), thing("z", "c d")}, "", "x and y would be unreachable if c failed"},
		{[]need{thing("x", "")}, "", "x is unreachable now"},
		{[]need{devices(2, "c", true), devices(1, "d", false, "anna")}, "", "1 device would be cut off (anna) if d failed"},
		{
			[]need{devices(4, "c", false), devices(1, "c", false, "anna"), devices(1, "c", true, "bob"), thing("x", "c")},
			"", "5 devices would be cut off, and x would be unreachable, and 1 device might be cut off (bob) if c failed",
		},
		{nil, "d", "a failure of the host of a and b might move devices to d, where it is broken"},
	} {
		name := func(n gateway.ID) string { return string(n[:1]) }
		hosts := hostsOf(living, name, func(n gateway.ID) []api.Check {
			if name(n) != c.defective {
				return []api.Check{problem.ClockWrong.New("it is late", "")}
			}
			return []api.Check{problem.PathMTU.New("it is narrow", ""), problem.PathDegraded.New("it is broken", "")}
		})
		v := assess(situation{hosts: hosts, needs: c.needs})
		if v.because != c.because {
			t.Errorf("assess gives the reason %q, want %q", v.because, c.because)
		}
		if want := strings.Contains(c.because, "%"); v.yes != want { // only the reason for yes names a load
			t.Errorf("%s: assess answers %v, want %v", c.because, v.yes, want)
		}
	}
}
