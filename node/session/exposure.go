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

// Gateway is what a living gateway last said of itself.
type Gateway struct {
	Node     cluster.GatewayID
	Host     uint64 // see Config.Host
	Takes    bool   // devices: it is ready and does not drain
	Sessions int
	Capacity int

	Run    uint64    // changes when Rx and Tx begin again
	Rx, Tx uint64    // bytes from and to devices
	At     time.Time // of Rx and Tx, by the monotonic clock
}

// Gateways returns this gateway and the living ones that have sent a heartbeat, ordered by ID.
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

// Exposure is connected devices whose connection depends on the gateways of one host.
type Exposure struct {
	Gateways  []cluster.GatewayID // the devices stay connected as long as one of these lives
	Devices   []cluster.Key
	Uncertain bool   // other gateways may reach the devices, but none has tried
	Hint      string // what would help the devices
}

const (
	// pathsWithin is the time in which a device that connects opens its paths, and all gateways learn of them.
	pathsWithin = 3 * time.Second
	// maxAsked bounds the devices of which Exposures asks whether they are switched off.
	maxAsked = 512
)

// Exposures returns the connected devices that only the gateways of one host are known to reach, although other hosts take
// devices. Unlike Dependents it includes devices that hold no path open although their files name backup gateways, unless
// their owners say that they are silent: a firewall may block the paths. It waits for these answers until ctx ends, at
// most a second. living is the result of Gateways.
func (m *Manager) Exposures(ctx context.Context, living []Gateway) (all []Exposure) {
	hosts, takers := map[cluster.GatewayID]uint64{}, []cluster.GatewayID(nil)
	for _, g := range living {
		if hosts[g.Node] = g.Host; g.Takes {
			takers = append(takers, g.Node)
		}
	}
	add := func(k cluster.Key, gateways []cluster.GatewayID, p prospect) {
		e := Exposure{Gateways: gateways, Uncertain: p.outcome == api.Uncertain, Hint: p.hint}
		i := slices.IndexFunc(all, func(o Exposure) bool {
			return o.Uncertain == e.Uncertain && o.Hint == e.Hint && slices.Equal(o.Gateways, gateways)
		})
		if i < 0 {
			i, all = len(all), append(all, e)
		}
		all[i].Devices = append(all[i].Devices, k)
	}
	asked, now := map[cluster.Key][]cluster.GatewayID{}, m.store.Now()
	for row := range m.table.Owned() {
		host, known := hosts[m.frontOf(row)]
		elsewhere := func(n cluster.GatewayID) bool { h, lives := hosts[n]; return lives && h != host }
		if !known || !m.isConnected(row, now) || !slices.ContainsFunc(takers, elsewhere) {
			continue
		}
		f := footing{gateway: true, roaming: row.Roaming, balancer: m.balancerOfRow(row)}
		f.backend = !f.balancer.Checked // else the device is exposed only if other hosts have no gateway behind the balancer
		switch gateways, p := m.reachedBy(row, takers), f.prospect(); {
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
	slices.SortFunc(all, func(a, b Exposure) int { return cmp.Compare(b.Hint, a.Hint) }) // the same order at all gateways
	return all
}

// reachedBy returns the gateways that are known to reach the device of a row. takers are the gateways that take devices.
func (m *Manager) reachedBy(row placement.Session, takers []cluster.GatewayID) []cluster.GatewayID {
	virtual, _ := m.cfg.Virtual.Lookup(row.Local)
	gateways, open := append([]cluster.GatewayID{m.frontOf(row)}, virtual.Next...), m.trustedPaths(row)
	balancer := m.balancerOfRow(row)
	follows := row.Roaming == placement.Follows && balancer.Address == ""
	for _, n := range takers {
		if vpn.IsStream(row.Endpoint) || follows || slices.Contains(open, n) || balancer.Checked && m.BalancerOf(n) == balancer {
			gateways = append(gateways, n)
		}
	}
	return gateways
}
