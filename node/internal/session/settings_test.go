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
	own := []netip.Addr{netip.MustParseAddr("192.0.2.100")}
	other := []netip.Addr{netip.MustParseAddr("10.0.0.1")}
	unchecked := core.Balancer{Address: shared}
	checked := core.Balancer{Address: shared, Checked: true}
	for _, c := range []struct {
		name      string
		public    string // of b; that of a is shared
		dataplane string // of b
		setting   string
		virtual   []netip.Addr
		want      core.Balancer
	}{
		{name: "no setting", public: shared},
		{name: "no health check", public: shared, setting: model.BalancerUnchecked, want: unchecked},
		{name: "health check", public: shared, setting: model.BalancerHealthChecked, want: checked},
		{name: "announced", public: shared, setting: model.BalancerAnnounced, want: core.Balancer{Address: shared, Checked: true, Announced: own[0]}},
		{name: "announced by one gateway", public: shared, dataplane: "userspace", setting: model.BalancerAnnounced},
		{name: "round-robin DNS", public: shared, setting: model.BalancerAbsent},
		{name: "another port", public: "192.0.2.100:51821", setting: model.BalancerHealthChecked},
		{name: "virtual address", public: shared, virtual: own, setting: model.BalancerHealthChecked},
		{name: "virtual address on the LAN", public: shared, virtual: other, setting: model.BalancerHealthChecked, want: checked},
	} {
		t.Run(c.name, func(t *testing.T) {
			members := []model.Gateway{
				{Node: a, Public: shared, Virtual: c.virtual},
				{Node: b, Public: c.public, Virtual: c.virtual, Dataplane: c.dataplane},
			}
			found := findBalancers(members, c.setting)
			if found[a] != c.want || found[b] != c.want {
				t.Errorf("findBalancers = %+v, want %+v for both gateways", found, c.want)
			}
		})
	}
}

// Without the admissions, for example, a gateway that starts would not know which gateways may still serve its devices.
func TestCoreHasItsSettingsBeforeRun(t *testing.T) {
	m := newAttachedManager(t)
	if m.world().Settings.Policy == "" {
		t.Error("the core has no settings")
	}
}
