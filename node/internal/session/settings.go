package session

import (
	"context"
	"net/netip"
	"reflect"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/session/core"
)

// settingsLoop keeps the core's settings in sync with the store, so that handshakes and failovers need not read the
// database.
func (m *Manager) settingsLoop(ctx context.Context) error {
	stale := make(chan struct{}, 1)
	loop.Follow(m.store.Subscribe, func(r cluster.Ref) bool {
		return r.Kind == cluster.KindSetting || r.Kind == cluster.KindGateway || r.Kind == cluster.KindAdmission || r.Kind == cluster.KindNetwork
	}, stale)
	for {
		m.refreshSettings()
		if !loop.Wait(ctx, stale, nil) {
			return nil
		}
	}
}

func (m *Manager) refreshSettings() {
	if err := m.readSettings(); err != nil {
		m.log.Error("read policy", "err", err)
	}
}

func (m *Manager) readSettings() error {
	setting := m.store.AdminSetting
	members := m.store.Members()
	admissions := m.store.Admissions()
	preferences, err := m.store.Preferences()
	if err != nil {
		return err
	}
	networks, err := m.store.NetworksWithoutRoutes()
	if err != nil {
		return err
	}
	names := m.store.DNS(nil)
	next := &core.Settings{
		Policy:      setting(model.SettingPolicy),
		Preferences: preferences,
		PublicName:  names.PublicName,
		Rebalance:   setting(model.SettingRebalance) == "on",
		AnyAddress:  setting(model.SettingSteeringAddresses) == model.AnyAddress,
		Balancers:   findBalancers(members, setting(model.SettingLoadBalancer)),
		Members:     map[gateway.ID]model.Gateway{},
	}
	next.ClientBalancers, _ = model.ParseBalancers(setting(model.SettingClientBalancers)) // checked when it was set
	for _, n := range networks {
		next.Exits = append(next.Exits, n.Via)
	}
	nat := setting(model.SettingGatewayNAT)
	for _, g := range members {
		next.Members[g.Node] = model.Gateway{Node: g.Node, Name: g.Name, Site: g.Site, Public: g.Public}
		if g.Node == m.self {
			m.public.setRecord(publicRecord{g.Public, g.Virtual, nat})
		}
	}
	slices.SortStableFunc(admissions, func(a, b cluster.Admission) int { return a.At.Compare(b.At) })
	for _, a := range admissions {
		next.Admissions = append(next.Admissions, core.Admission{ID: gateway.IDOf(a.Key), At: a.At})
	}
	m.setSettings(next)
	return nil
}

func (m *Manager) setSettings(next *core.Settings) {
	before := m.settings.Load()
	if reflect.DeepEqual(next, before) {
		return
	}
	m.settings.Store(next)
	m.Changed()
	if own := next.Balancers[m.self]; own != before.Balancers[m.self] {
		m.engine.SetBehindBalancer(own.Address != "")
		m.log.Info("load balancer changed", "address", own.Address, "health-checked", own.Checked)
	}
}

// findBalancers returns the balancer of each member that has one. setting is the value of [model.SettingLoadBalancer].
func findBalancers(members []model.Gateway, setting string) map[gateway.ID]core.Balancer {
	if setting == "" || setting == model.BalancerAbsent {
		return nil
	}
	sharing := map[core.Balancer][]gateway.ID{}
	for _, g := range members {
		b := core.Balancer{Address: g.Public, Checked: setting != model.BalancerUnchecked}
		var err error
		if setting == model.BalancerAnnounced {
			b.Announced, err = g.AnnouncedAddress()
		}
		public, _ := netip.ParseAddrPort(g.Public)
		if err == nil && g.Public != "" && !slices.Contains(g.Virtual, public.Addr()) {
			sharing[b] = append(sharing[b], g.Node)
		}
	}
	found := map[gateway.ID]core.Balancer{}
	for b, gateways := range sharing {
		if len(gateways) > 1 {
			for _, n := range gateways {
				found[n] = b
			}
		}
	}
	return found
}
