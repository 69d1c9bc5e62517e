package session

import (
	"cmp"
	"context"
	"errors"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/loop"
)

// policy is what the store says about where devices belong. It is read only.
type policy struct {
	name        string
	preferences cluster.Preferences
	gateways    map[cluster.GatewayID]cluster.Gateway // only their names, and their sites if those count
}

// siteOf returns the gateways at the site of one; nil: it has none.
func (p *policy) siteOf(n cluster.GatewayID) placement.Group {
	site := p.gateways[n].Site
	if site == "" {
		return nil
	}
	return func(n cluster.GatewayID) bool { return p.gateways[n].Site == site }
}

// policies keeps the policy and the tags of devices in memory, so that neither a handshake nor a failover reads them.
type policies struct {
	current  atomic.Pointer[policy]
	overflow atomic.Uint32 // a placement.Overflow: of this gateway, as in its last heartbeat
	wakeup   chan struct{} // capacity 1

	mu      sync.Mutex                   // guards the fields below
	stale   bool                         // settings or gateways have changed
	changed map[string]bool              // IDs of devices that are to be read again
	tags    map[cluster.Key]cluster.Tags // of all devices that have some; nil while there are no preferences
}

func newPolicies() *policies {
	p := &policies{wakeup: make(chan struct{}, 1), stale: true}
	p.current.Store(&policy{})
	return p
}

// onChange is called by the store after each commit.
func (p *policies) onChange(refs []cluster.Ref) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, ref := range refs {
		switch {
		case ref.Kind == "setting", ref.Kind == "gateway", ref.Kind == "admission":
			p.stale = true
			loop.Wake(p.wakeup)
		case ref.Kind == "device" && p.tags != nil:
			p.changed[ref.ID] = true
			loop.Wake(p.wakeup)
		}
	}
}

// take returns what has changed since the last call.
func (p *policies) take() (stale bool, devices []cluster.Key) {
	p.mu.Lock()
	stale, changed := p.stale, p.changed
	p.stale, p.changed = false, map[string]bool{}
	p.mu.Unlock()
	for id := range changed {
		if k, err := cluster.ParseKey(id); err == nil {
			devices = append(devices, k)
		}
	}
	return stale, devices
}

// keepTags begins or ends to keep the tags of devices, and reports whether it has begun just now.
func (p *policies) keepTags(keep bool) (begun bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if begun = keep && p.tags == nil; begun {
		p.tags = map[cluster.Key]cluster.Tags{}
	} else if !keep {
		p.tags = nil
	}
	return begun
}

func (p *policies) setTags(k cluster.Key, tags cluster.Tags) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if delete(p.tags, k); tags != "" && p.tags != nil {
		p.tags[k] = tags
	}
}

// preferred returns the gateways that a device prefers; nil: it has no preference.
func (p *policies) preferred(k cluster.Key) placement.Group {
	p.mu.Lock()
	tags := p.tags[k]
	p.mu.Unlock()
	if tags == "" {
		return nil
	}
	now := p.current.Load()
	preference := now.preferences.For(tags)
	if preference.Tag == "" {
		return nil
	}
	return func(n cluster.GatewayID) bool { return preference.Includes(now.gateways[n]) }
}

// wish returns what decides on a device that comes by way of a gateway: its preference, that gateway's site, the policy.
// Of the first two only usable gateways count.
func (p *policies) wish(k cluster.Key, entry cluster.GatewayID, usable placement.Group) placement.Wish {
	now := p.current.Load()
	w := placement.Wish{Policy: now.name}
	for _, in := range []placement.Group{p.preferred(k), now.siteOf(entry)} {
		if in != nil {
			w.Groups = append(w.Groups, func(n cluster.GatewayID) bool { return in(n) && usable(n) })
		}
	}
	return w
}

// policyLoop follows the store.
func (m *Manager) policyLoop(ctx context.Context) error {
	m.store.Subscribe(m.policies.onChange)
	m.store.Subscribe(m.balancers.onChange)
	m.balancers.targets.Store(new(sync.Map))
	for {
		if err := m.readPolicies(); err != nil {
			m.log.Error("read policy", "err", err)
		}
		if !loop.Wait(ctx, m.policies.wakeup, nil) {
			return nil
		}
	}
}

// readPolicies reads what has changed. It reads all devices only when the first preference is made.
func (m *Manager) readPolicies() error {
	stale, devices := m.policies.take()
	var failed error
	if stale {
		var affected []cluster.Key
		affected, failed = m.readPolicy()
		devices = append(devices, affected...)
	}
	for _, k := range devices {
		d, err := m.store.Device(k)
		if err != nil && !errors.Is(err, cluster.ErrNotFound) {
			failed = err
			continue
		}
		m.policies.setTags(k, d.Tags)
		if row, owned := m.table.Owner(k); owned && row.Owner == m.self {
			m.checkPreferred(k)
		}
	}
	return failed
}

// readPolicy replaces the policy, and returns the devices whose tags are to be read for it.
func (m *Manager) readPolicy() ([]cluster.Key, error) {
	name, err1 := m.store.AdminSetting(cluster.SettingPolicy)
	preferences, err2 := m.store.Preferences()
	members, err3 := m.store.Members()
	balancer, err4 := m.store.AdminSetting(cluster.SettingLoadBalancer)
	nat, err5 := m.store.AdminSetting(cluster.SettingGatewayNAT)
	if err := cmp.Or(err1, err2, err3, err4, err5); err != nil {
		return nil, err
	}
	m.updateBalancers(members, balancer)
	next := &policy{name, preferences, map[cluster.GatewayID]cluster.Gateway{}}
	for _, g := range members {
		next.gateways[g.Node] = cluster.Gateway{Name: g.Name, Site: g.Site}
		if g.Node == m.self {
			m.public.setRecord(publicRecord{g.Public, g.Virtual, nat})
		}
	}
	if reflect.DeepEqual(next, m.policies.current.Load()) {
		return nil, nil
	}
	m.policies.current.Store(next)
	loop.Wake(m.copies.wakeup)
	if m.policies.keepTags(len(preferences) > 0) {
		return m.store.DevicesWhere(func(d *cluster.DeviceRecord) bool { return d.Tags != "" }), nil
	}
	for _, row := range m.table.OwnedBy(m.self) {
		m.checkPreferred(row.Device)
	}
	return nil, nil
}

// nextOverflow returns the Overflow of this gateway for a heartbeat.
func (m *Manager) nextOverflow(sessions int) placement.Overflow {
	was, is := m.overflowOf(m.self), placement.Overflow(0)
	if site := m.policies.current.Load().siteOf(m.self); site != nil {
		is = was.Next(sessions, within(site, m.peers.peerLoads(m.now())))
	}
	if is != was {
		m.policies.overflow.Store(uint32(is))
		loop.Wake(m.copies.wakeup)
	}
	return is
}

// overflowOf returns the Overflow in the last heartbeat of a gateway, dead or alive.
func (m *Manager) overflowOf(n cluster.GatewayID) placement.Overflow {
	if n == m.self {
		return placement.Overflow(m.policies.overflow.Load())
	}
	return m.peers.overflow(n)
}

// within deletes the loads of other gateways.
func within(in placement.Group, loads []placement.Load) []placement.Load {
	return slices.DeleteFunc(loads, func(l placement.Load) bool { return !in(l.Node) })
}

// comesHome reports whether a device that knocks here is to leave its owner for this gateway's site. This gateway itself
// must have room, or the device might go from one foreign gateway to another with each handshake.
func (m *Manager) comesHome(k cluster.Key, owner cluster.GatewayID) bool {
	site := m.policies.current.Load().siteOf(m.self)
	return site != nil && !site(owner) && m.policies.preferred(k) == nil && placement.ActiveHasRoom(m.ownLoad(), nil)
}

// homeOf returns the gateway whose site a device belongs to that knocks at all its backup gateways: that of its file, or
// else its last owner.
func (m *Manager) homeOf(row placement.Session) cluster.GatewayID {
	for _, g := range m.policies.current.Load().gateways {
		if g.Site != "" { // else it does not matter
			file := m.store.DeviceFile(row.Device) // the device may just have been removed
			return cmp.Or(file.Gateway, row.Owner)
		}
	}
	return row.Owner
}
