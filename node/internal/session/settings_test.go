package session

import (
	"net/netip"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/session/core"
)

func TestFindBalancers(t *testing.T) {
	const shared = "192.0.2.100:51820"
	a, b := gateway.ID{1}, gateway.ID{2}
	own, other := []netip.Addr{netip.MustParseAddr("192.0.2.100")}, []netip.Addr{netip.MustParseAddr("10.0.0.1")}
	unchecked, checked := core.Balancer{Address: shared}, core.Balancer{Address: shared, Checked: true}
	for _, c := range []struct {
		name, public, setting string // public is that of b
		dataplane             string // of b
		virtual               []netip.Addr
		want                  core.Balancer
	}{
		{name: "not told", public: shared},
		{name: "no health check", public: shared, setting: model.BalancerUnchecked, want: unchecked},
		{name: "health check", public: shared, setting: model.BalancerHealthChecked, want: checked},
		{name: "announced", public: shared, setting: model.BalancerAnnounced, want: core.Balancer{Address: shared, Checked: true, Announced: own[0]}},
		{name: "announced by one gateway", public: shared, dataplane: "userspace", setting: model.BalancerAnnounced},
		{name: "round-robin DNS", public: shared, setting: model.BalancerAbsent},
		{name: "another port", public: "192.0.2.100:51821", setting: model.BalancerHealthChecked},
		{name: "virtual address", public: shared, virtual: own, setting: model.BalancerHealthChecked},
		{name: "virtual address on the LAN", public: shared, virtual: other, setting: model.BalancerHealthChecked, want: checked},
	} {
		members := []model.Gateway{{Node: a, Public: shared, Virtual: c.virtual}, {Node: b, Public: c.public, Virtual: c.virtual, Dataplane: c.dataplane}}
		found := findBalancers(members, c.setting)
		if found[a] != c.want || found[b] != c.want {
			t.Errorf("%s: %v, want %v", c.name, found, c.want)
		}
	}
}

// Without the admissions, for example, a gateway that starts would not know which gateways may still serve its devices.
func TestCoreHasItsSettingsBeforeRun(t *testing.T) {
	m := newAttachedManager(t)
	if m.world().Settings.Policy == "" {
		t.Error("the core has no settings")
	}
}
