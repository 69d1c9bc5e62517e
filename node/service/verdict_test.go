package service

import (
	"reflect"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/node/session"
)

func TestJudge(t *testing.T) {
	on := func(names string, devices, capacity int) host {
		return host{gateways: strings.Fields(names), takers: strings.Fields(names), devices: devices, load: devices, capacity: capacity}
	}
	drained := func(name string, devices int) host { return host{gateways: []string{name}, devices: devices} }
	with := func(h host, r risk) host { h.risk = r; return h }
	for _, c := range []struct {
		hosts   []host
		absent  []absentGateway
		unsafe  string // "-": none, but the verdict is no
		because string
	}{
		{[]host{on("a", 5, 10)}, nil, "a", "a is the only gateway that runs"},
		{[]host{on("a", 0, 10), on("b", 0, 10)}, nil, "", "without a, b would have room for 10 devices"},
		{[]host{on("a", 6, 10), on("b", 4, 20)}, nil, "", "without b, a would serve 10 devices at 100 % of its capacity"},
		{[]host{on("a", 6, 10), on("b", 5, 20)}, nil, "b", "without b, a would have 11 devices and room for 10"},
		{[]host{on("a", 9, 10), on("b", 9, 10), on("c", 0, 10)}, nil, "", "without a, b and c would serve 18 devices at 90 % of their capacity"},
		{[]host{on("a b", 2, 20)}, nil, "a b", "a and b run on one host, and would die together"},
		{[]host{on("a b", 8, 20), on("c", 2, 10)}, nil, "", "without the host of a and b, c would serve 10 devices at 100 % of its capacity"},
		{[]host{on("a b", 9, 20), on("c", 2, 10)}, nil, "a b", "without the host of a and b, c would have 11 devices and room for 10"},
		{[]host{on("a", 1, 10), drained("b", 1)}, nil, "a", "without a no gateway would take devices: b is drained or not ready"},
		{
			[]host{with(on("a", 3, 10), risk{0, 2, nil, "h"}), with(on("b", 3, 10), risk{1, 0, []string{"x"}, "h"})},
			nil, "a b", "without b, 1 device would be cut off (x)",
		},
		{[]host{with(on("a", 9, 10), risk{2, 3, nil, "h"}), on("b", 9, 10)}, nil, "a b", "without a, 2 devices would be cut off and 3 more might"},
		{[]host{on("a", 1, 10)}, []absentGateway{{"b", true}}, "a", "a is the only gateway that runs; b is down already"},
		{
			[]host{on("a", 1, 10), on("b", 1, 10)},
			[]absentGateway{{"c", true}, {"d", false}},
			"-", "a cannot see d, which may have died or may serve devices beyond a split",
		},
	} {
		v := judge("a", c.hosts, c.absent)
		var unsafe []string
		for _, l := range v.losses {
			if !l.Safe {
				unsafe = append(unsafe, l.Gateway)
			}
		}
		if v.because != c.because || v.yes != (c.unsafe == "") || v.yes != (v.hint == "") || strings.Join(unsafe, " ") != strings.Trim(c.unsafe, "-") {
			t.Errorf("%+v\nwant %q, because %s", v, c.unsafe, c.because)
		}
	}
}

func TestByHost(t *testing.T) {
	a, b, c := cluster.Node{1}, cluster.Node{2}, cluster.Node{3}
	living := []session.Gateway{{Node: a, Host: 1}, {Node: b, Host: 2}, {Node: c, Host: 1}}
	got := byHost(living)
	if want := [][]cluster.Node{{a, c}, {b}}; !reflect.DeepEqual(got, want) {
		t.Errorf("%v, want %v", got, want)
	}
}
