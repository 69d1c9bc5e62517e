package vip

import (
	"net/netip"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func TestAdmit(t *testing.T) {
	type host = model.Gateway
	listed := []netip.Addr{netip.MustParseAddr("10.0.0.250")}
	plain := host{Virtual: listed}
	berlin := host{Virtual: listed, Site: "berlin"}
	cloud := host{Virtual: listed, Site: "berlin", VirtualHook: true}
	for _, c := range []struct {
		name, suffix string
		own, other   host
		flagged      bool
		want         admission
	}{
		{"the first", "/24", host{}, host{}, false, ifFirst},
		{"a newcomer", "/24", host{}, plain, false, ifHeard},
		{"a newcomer with the flag", "/24", host{}, plain, true, admitted},
		{"a restart", "/24", plain, plain, false, admitted},
		{"the same site", "/24", host{Site: "berlin"}, berlin, false, admitted},
		{"the flag at another site", "/24", host{Site: "paris"}, berlin, true, ifHeard},
		{"the named site", "/24@paris", host{Site: "paris"}, cloud, false, admitted},
		{"not the named site", "/24@paris", berlin, host{}, true, excluded},
		{"no hook", "/24", berlin, cloud, true, excluded},
		{"a hook", "/24", host{Site: "berlin", VirtualHook: true}, cloud, false, admitted},
		{"a cloud with the office's prefix", "/24", host{VirtualHook: true}, berlin, false, excluded},
		{"a hook at an unknown place", "/24", host{VirtualHook: true}, plain, false, excluded},
		{"a hook and the flag at another site", "/24", host{VirtualHook: true}, berlin, true, excluded},
		{"the first hook of a site", "/24", host{Site: "berlin", VirtualHook: true}, berlin, false, admitted},
		{"a routed address in another zone", "/32", host{VirtualHook: true}, cloud, false, admitted},
	} {
		v, err := model.ParseVirtualAddress("10.0.0.250" + c.suffix)
		if err != nil {
			t.Fatal(err)
		}
		c.other.Node = gateway.ID{1}
		if got := admit(v, c.own, []host{c.own, c.other}, c.flagged); got != c.want {
			t.Errorf("%s: admission %d, want %d", c.name, got, c.want)
		}
	}
}
