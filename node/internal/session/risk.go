package session

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

const (
	// pathsWithin is the time that a newly connected device needs to open its NAT mappings, and for all gateways to learn of
	// them.
	pathsWithin = 3 * time.Second
	// maxAsked limits the number of devices of which the owners are asked whether they are switched off.
	maxAsked = 512
)

// outage describes the assumed failure of a device's entry gateway.
type outage struct {
	takers []gateway.ID          // the gateways that accept devices
	hosts  map[gateway.ID]uint64 // of the live gateways, if the entry gateway's whole host fails; otherwise nil
}

func gatewayOutage(candidates []placement.Candidate) (o outage) {
	for _, c := range candidates {
		o.takers = append(o.takers, c.Node)
	}
	return o
}

// spares reports whether gateway id still runs after the failure of entry.
func (o outage) spares(entry, id gateway.ID) bool {
	if o.hosts == nil {
		return id != entry
	}
	host, lives := o.hosts[id]
	return lives && host != o.hosts[entry]
}

// risk says whether to warn that a device depends on its entry gateway.
type risk int

const (
	noRisk risk = iota
	// riskIfActive is for a device that has a live backup gateway but no NAT mapping. Either a firewall blocks the mapping, or the
	// device has not loaded its new file, or the device has just been switched off. Only its owner knows whether it is silent.
	riskIfActive
	atRisk
)

// applies reports whether device k is at risk. stats must come from its owner.
func (r risk) applies(k cluster.Key, stats Stats) bool {
	return r == atRisk || (r == riskIfActive && !stats.sessions[k].Silent)
}

// riskOf returns what an outage would do to the row's device, and whether that deserves a warning. The assessment noGateway gets
// none, because the verdict on the whole cluster covers it.
func (m *Manager) riskOf(row placement.Session, o outage) (assessment, risk) {
	p := m.failoverOptionsOf(row, o).assessment()
	switch {
	case p == noGateway || p.outcome == api.Survives || p.outcome == api.Likely:
		return p, noRisk
	case p != untried || !m.hasLiveBackup(row.Device):
		return p, atRisk
	case m.store.Now().Sub(row.Since) < pathsWithin:
		return p, noRisk
	}
	return p, riskIfActive
}

func (m *Manager) hasLiveBackup(k cluster.Key) bool {
	f := m.store.DeviceFile(k)
	return slices.ContainsFunc(f.Backups, func(b cluster.BackupGateway) bool { return b.Node != f.Gateway && m.lives(b.Node) })
}

// Dependency is a group of devices that the same failure would or might cut off.
type Dependency struct {
	Gateway   gateway.ID // their entry gateway
	Devices   []cluster.Key
	Uncertain bool   // other gateways may reach the devices, but none has tried
	Hint      string // advice for the administrator
}

// dependencies returns the devices that are at risk in an outage, among the rows that match. It waits for their owners for at most
// a second, or until ctx ends.
func (m *Manager) dependencies(ctx context.Context, o outage, match func(placement.Session) bool) (all []Dependency) {
	add := func(k cluster.Key, entry gateway.ID, p assessment) {
		d := Dependency{Gateway: entry, Uncertain: p.outcome == api.Uncertain, Hint: p.hint}
		i := slices.IndexFunc(all, func(e Dependency) bool {
			return e.Gateway == d.Gateway && e.Uncertain == d.Uncertain && e.Hint == d.Hint
		})
		if i < 0 {
			i, all = len(all), append(all, d)
		}
		all[i].Devices = append(all[i].Devices, k)
	}
	asked := map[cluster.Key]gateway.ID{}
	for row := range m.table.Owned() {
		if !match(row) {
			continue
		}
		switch p, r := m.riskOf(row, o); {
		case r == riskIfActive && len(asked) < maxAsked:
			asked[row.Device] = m.entryOf(row)
		case r != noRisk:
			add(row.Device, m.entryOf(row), p)
		}
	}
	if len(asked) > 0 {
		stats := m.Stats(ctx, slices.Collect(maps.Keys(asked))...)
		for k, entry := range asked {
			if riskIfActive.applies(k, stats) {
				add(k, entry, untried)
			}
		}
	}
	slices.SortFunc(all, func(a, b Dependency) int { return cmp.Compare(b.Hint, a.Hint) }) // the same order at all gateways
	return all
}

// HostDependencies returns the connected devices that depend on one host, although other hosts accept devices. living must be the
// result of Gateways. ctx bounds the queries of other gateways.
func (m *Manager) HostDependencies(ctx context.Context, living []Gateway) []Dependency {
	o, now := outage{hosts: map[gateway.ID]uint64{}}, m.store.Now()
	for _, g := range living {
		o.hosts[g.Node] = g.Host
		if g.Takes {
			o.takers = append(o.takers, g.Node)
		}
	}
	return m.dependencies(ctx, o, func(row placement.Session) bool {
		_, lives := o.hosts[m.entryOf(row)]
		return lives && m.isConnected(row, now)
	})
}

// Dependents counts the devices with keys that the failure of one gateway would cut off, certainly or possibly. ctx bounds the
// queries of other gateways.
func (m *Manager) Dependents(ctx context.Context) (certain, uncertain int) {
	now := m.store.Now()
	for _, d := range m.dependencies(ctx, gatewayOutage(m.servingCandidates()), func(row placement.Session) bool { return hasKeys(row, now) }) {
		if d.Uncertain {
			uncertain += len(d.Devices)
		} else {
			certain += len(d.Devices)
		}
	}
	return certain, uncertain
}

// CertainDependents returns only the first result of Dependents, and queries no other gateway.
func (m *Manager) CertainDependents() (n int) {
	o, now := gatewayOutage(m.servingCandidates()), m.store.Now()
	for row := range m.table.Owned() {
		if p, r := m.riskOf(row, o); r == atRisk && p.outcome == api.CutOff && hasKeys(row, now) {
			n++
		}
	}
	return n
}
