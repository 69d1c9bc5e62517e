package vip

import (
	"net/netip"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Whether a gateway may hold a virtual address depends on its site, its hook, and the gateways that list the address.
func TestAdmit(t *testing.T) {
	type host = model.Gateway
	listed := []netip.Addr{netip.MustParseAddr("10.0.0.250")}
	plain := host{Virtual: listed}
	berlin := host{Virtual: listed, Site: "berlin"}
	cloud := host{Virtual: listed, Site: "berlin", VirtualHook: true}
	hook := host{VirtualHook: true}
	hookInBerlin := host{Site: "berlin", VirtualHook: true}
	for _, c := range []struct {
		name       string
		suffix     string // of the address
		own, other host
		flagged    bool
		want       admission
	}{
		{name: "the first", suffix: "/24", want: ifFirst},
		{name: "a newcomer", suffix: "/24", other: plain, want: ifHeard},
		{name: "a newcomer with the flag", suffix: "/24", other: plain, flagged: true, want: admitted},
		{name: "a restart", suffix: "/24", own: plain, other: plain, want: admitted},
		{name: "the same site", suffix: "/24", own: host{Site: "berlin"}, other: berlin, want: admitted},
		{name: "the flag at another site", suffix: "/24", own: host{Site: "paris"}, other: berlin, flagged: true, want: ifHeard},
		{name: "the named site", suffix: "/24@paris", own: host{Site: "paris"}, other: cloud, want: admitted},
		{name: "not the named site", suffix: "/24@paris", own: berlin, flagged: true, want: excluded},
		{name: "no hook", suffix: "/24", own: berlin, other: cloud, flagged: true, want: excluded},
		{name: "a hook", suffix: "/24", own: hookInBerlin, other: cloud, want: admitted},
		{name: "a cloud with the office's prefix", suffix: "/24", own: hook, other: berlin, want: excluded},
		{name: "a hook at an unknown place", suffix: "/24", own: hook, other: plain, want: excluded},
		{name: "a hook and the flag at another site", suffix: "/24", own: hook, other: berlin, flagged: true, want: excluded},
		{name: "the first hook of a site", suffix: "/24", own: hookInBerlin, other: berlin, want: admitted},
		{name: "a routed address in another zone", suffix: "/32", own: hook, other: cloud, want: admitted},
	} {
		v, err := model.ParseVirtualAddress("10.0.0.250" + c.suffix)
		if err != nil {
			t.Fatal(err)
		}
		c.other.Node = gateway.ID{1}
		if got := admit(v, c.own, []host{c.own, c.other}, c.flagged); got != c.want {
			t.Errorf("%s: admit = %d, want %d", c.name, got, c.want)
		}
	}
}
