package session

import (
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/api"
)

// Gateway is what a living gateway last said of itself.
type Gateway struct {
	Node     cluster.Node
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

// Exposure is the connected devices that the death of some gateways would cut off, and those that it might, although
// another gateway could serve them.
type Exposure struct {
	Certain, Uncertain []cluster.Key
	Hint               string // what would help one of them
}

const (
	// pathsWithin is the time in which a device that connects opens its paths, and all gateways learn of them.
	pathsWithin = 3 * time.Second
	// maxAsked bounds the devices of which Exposures asks whether they are switched off.
	maxAsked = 512
)

// Exposures returns the Exposure of each group of gateways that die together. Unlike Dependents it includes devices that
// hold no path open although their files name backup gateways, unless their owners say that they are silent: a firewall
// may block the paths. It waits for these answers until ctx ends, at most a second.
func (m *Manager) Exposures(ctx context.Context, groups [][]cluster.Node) []Exposure {
	out, doubtful := make([]Exposure, len(groups)), map[cluster.Key]int{}
	survivors := make([][]placement.Candidate, len(groups))
	for i, dead := range groups {
		survivors[i] = slices.DeleteFunc(m.servingCandidates(), func(c placement.Candidate) bool { return slices.Contains(dead, c.Node) })
	}
	var asked []cluster.Key
	now := m.store.Now()
	for row := range m.table.Owned() {
		i := slices.IndexFunc(groups, func(dead []cluster.Node) bool { return slices.Contains(dead, row.Front()) })
		if i < 0 || !m.isConnected(row, now) {
			continue
		}
		switch p := m.footingWithout(groups[i], row, survivors[i]).prospect(); {
		case p == noGateway:
		case p.outcome == api.CutOff:
			out[i].Certain, out[i].Hint = append(out[i].Certain, row.Device), max(out[i].Hint, p.hint)
		case p.outcome != api.Uncertain:
		case now.Sub(row.Since) < pathsWithin && !m.isDependent(row.Device, p):
		case len(asked) == maxAsked:
			out[i].Uncertain = append(out[i].Uncertain, row.Device)
		default:
			asked, doubtful[row.Device] = append(asked, row.Device), i
		}
	}
	if len(asked) > 0 {
		stats := m.Stats(ctx, asked...)
		for k, i := range doubtful {
			if !stats.sessions[k].Silent || m.isDependent(k, untried) {
				out[i].Uncertain = append(out[i].Uncertain, k)
			}
		}
	}
	for i, e := range out {
		if len(e.Certain) == 0 && len(e.Uncertain) > 0 {
			out[i].Hint = untried.hint
		}
	}
	return out
}

// footingWithout is footingOf if the gateway that a device sends to dies together with others.
func (m *Manager) footingWithout(dead []cluster.Node, row placement.Session, survivors []placement.Candidate) footing {
	survives := func(n cluster.Node) bool { return !n.IsZero() && !slices.Contains(dead, n) }
	virtual, _ := m.cfg.Virtual.Lookup(row.Local)
	f := m.footingOf(row, survivors)
	f.gateway = len(survivors) > 0 || survives(row.Owner)
	f.virtual = survives(virtual.Holder) || slices.ContainsFunc(virtual.Next, survives)
	return f
}
