package session

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/api"
	"gatemesh/vpn"
)

// Gateway is the status that a live gateway last reported.
type Gateway struct {
	Node     cluster.GatewayID
	Host     uint64 // see Config.Host
	Takes    bool   // it accepts devices: it is ready and not draining
	Sessions int
	Capacity int

	Run    uint64    // changes when Rx and Tx are reset
	Rx, Tx uint64    // bytes from and to devices
	At     time.Time // of Rx and Tx, by the monotonic clock
}

// Gateways returns this gateway and all live gateways that have sent a heartbeat, ordered by ID.
func (m *Manager) Gateways() []Gateway {
	capacity, _ := m.cfg.Offer()
	traffic := m.engine.Stats()
	all := append(m.peers.gateways(), Gateway{
		Node: m.self, Host: m.cfg.Host, Takes: m.Ready() && !m.Has(Draining) && !m.cfg.Silenced(),
		Sessions: m.engine.Count(), Capacity: capacity,
		Run: m.engine.Incarnation(), Rx: traffic.RxBytes, Tx: traffic.TxBytes, At: time.Now(),
	})
	slices.SortFunc(all, func(a, b Gateway) int { return slices.Compare(a.Node[:], b.Node[:]) })
	return all
}

func (p *peers) gateways() (all []Gateway) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for id, l := range p.loads {
		if p.alive[id] {
			all = append(all, Gateway{id, l.Host, p.takesDevices(id), l.Sessions, l.Capacity, l.Incarnation, l.Rx, l.Tx, l.received})
		}
	}
	return all
}

// HostDependency is a group of connected devices that only the gateways of one host are known to reach.
type HostDependency struct {
	Gateways  []cluster.GatewayID // the devices stay connected as long as one of these is alive
	Devices   []cluster.Key
	Uncertain bool   // other gateways may reach the devices, but none has tried
	Hint      string // advice for the administrator
}

const (
	// pathsWithin is the time that a newly connected device needs to open its NAT mappings, and for all gateways to learn of
	// them.
	pathsWithin = 3 * time.Second
	// maxAsked bounds the devices whose owners are queried to find out whether the devices are switched off.
	maxAsked = 512
)

// HostDependencies returns the connected devices that only the gateways of one host are known to reach, although other hosts
// accept devices. Unlike Dependents, it includes devices that have backup gateways but no NAT mapping (a firewall may block it),
// unless their owners report them silent. It waits for those reports for at most a second, or until ctx ends. living is the
// result of Gateways.
func (m *Manager) HostDependencies(ctx context.Context, living []Gateway) (all []HostDependency) {
	hosts, takers := map[cluster.GatewayID]uint64{}, []cluster.GatewayID(nil)
	for _, g := range living {
		if hosts[g.Node] = g.Host; g.Takes {
			takers = append(takers, g.Node)
		}
	}
	add := func(k cluster.Key, gateways []cluster.GatewayID, p assessment) {
		e := HostDependency{Gateways: gateways, Uncertain: p.outcome == api.Uncertain, Hint: p.hint}
		i := slices.IndexFunc(all, func(o HostDependency) bool {
			return o.Uncertain == e.Uncertain && o.Hint == e.Hint && slices.Equal(o.Gateways, gateways)
		})
		if i < 0 {
			i, all = len(all), append(all, e)
		}
		all[i].Devices = append(all[i].Devices, k)
	}
	asked, now := map[cluster.Key][]cluster.GatewayID{}, m.store.Now()
	for row := range m.table.Owned() {
		host, known := hosts[m.entryOf(row)]
		elsewhere := func(n cluster.GatewayID) bool { h, lives := hosts[n]; return lives && h != host }
		if !known || !m.isConnected(row, now) || !slices.ContainsFunc(takers, elsewhere) {
			continue
		}
		f := failoverOptions{gateway: true, roaming: row.Roaming, balancer: m.balancerOfRow(row)}
		f.backend = !f.balancer.Checked // with a health check, only gateways behind the balancer count
		switch gateways, p := m.reachedBy(row, takers), f.assessment(); {
		case slices.ContainsFunc(gateways, elsewhere):
		case p != untried || m.isDependent(row.Device, p):
			add(row.Device, gateways, p)
		case now.Sub(row.Since) < pathsWithin:
		case len(asked) == maxAsked:
			add(row.Device, gateways, p)
		default:
			asked[row.Device] = gateways
		}
	}
	if len(asked) > 0 {
		stats := m.Stats(ctx, slices.Collect(maps.Keys(asked))...)
		for k, gateways := range asked {
			if !stats.sessions[k].Silent {
				add(k, gateways, untried)
			}
		}
	}
	slices.SortFunc(all, func(a, b HostDependency) int { return cmp.Compare(b.Hint, a.Hint) }) // the same order at all gateways
	return all
}

// reachedBy returns the gateways that are known to reach the row's device. takers are the gateways that accept devices.
func (m *Manager) reachedBy(row placement.Session, takers []cluster.GatewayID) []cluster.GatewayID {
	virtual, _ := m.cfg.Virtual.Lookup(row.Local)
	gateways, open := append([]cluster.GatewayID{m.entryOf(row)}, virtual.Next...), m.trustedPaths(row)
	balancer := m.balancerOfRow(row)
	follows := row.Roaming == placement.Follows && balancer.Address == ""
	for _, n := range takers {
		if vpn.IsStream(row.Endpoint) || follows || slices.Contains(open, n) || balancer.Checked && m.BalancerOf(n) == balancer {
			gateways = append(gateways, n)
		}
	}
	return gateways
}
