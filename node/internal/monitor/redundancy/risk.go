package redundancy

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
)

const (
	// pathsWithin is the time that a newly connected device needs to open its NAT mappings, and for all gateways to
	// learn of them.
	pathsWithin = 3 * time.Second
	// maxAsked limits the number of devices of which the serving gateways are asked whether they are switched off.
	maxAsked = 512
)

// outage describes the assumed failure of a device's entry gateway.
type outage struct {
	takers []gateway.ID          // the gateways that accept devices
	hosts  map[gateway.ID]uint64 // of the live gateways, if the entry gateway's whole host fails; otherwise nil
}

func (a *Assessor) gatewayOutage() (o outage) {
	for _, g := range a.sessions.Gateways() {
		if g.Takes {
			o.takers = append(o.takers, g.Node)
		}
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
	// riskIfActive is for a device that has a live backup gateway but no NAT mapping. Either a firewall blocks the
	// mapping, or the device has not loaded its new file, or the device has just been switched off. Only its serving
	// gateway knows whether it is silent.
	riskIfActive
	atRisk
)

// applies reports whether device k is at risk. stats must come from its serving gateway.
func (r risk) applies(k model.Key, stats devices.Stats) bool {
	silent, _ := stats.Silent(k)
	return r == atRisk || (r == riskIfActive && !silent)
}

// riskOf returns what an outage would do to the row's device, and whether that deserves a warning. The assessment
// noGateway gets none, because the assessment on the whole cluster covers it.
func (a *Assessor) riskOf(row placement.Session, outlook core.Outlook, o outage) (assessment, risk) {
	p := a.failoverOptionsOf(row, outlook, o).assessment()
	switch {
	case p == noGateway || p.outcome == api.Survives || p.outcome == api.Likely:
		return p, noRisk
	case p != untried || !a.hasLiveBackup(row.Device):
		return p, atRisk
	case a.store.Now().Sub(row.Since) < pathsWithin:
		return p, noRisk
	}
	return p, riskIfActive
}

func (a *Assessor) hasLiveBackup(k model.Key) bool {
	f := a.store.DeviceFile(k)
	return slices.ContainsFunc(f.Backups, func(b model.BackupGateway) bool {
		return b.Node != f.Gateway && a.stats.Lives(b.Node)
	})
}

// DeviceClass says how much a device that does not fail over matters to the assessment.
type DeviceClass int

// The values of DeviceClass.
const (
	OtherDevices DeviceClass = iota
	Phones                   // any employee may connect one, and can restart its tunnel
	AlwaysOn                 // other than branches
	Branches
)

func (c DeviceClass) String() string {
	return [...]string{"devices", "phones", "always-on devices", "branches"}[c]
}

func classOf(d model.Device, f model.DeviceFile) DeviceClass {
	switch {
	case len(d.Networks) > 0:
		return Branches
	case d.IsAlwaysOn():
		return AlwaysOn
	case f.Client == nil && clientkind.Of(f.Kind).Format == clientkind.App:
		return Phones
	}
	return OtherDevices
}

// Dependency is a group of devices that the same failure would or might cut off.
type Dependency struct {
	Gateway   gateway.ID // their entry gateway
	Devices   []model.Key
	Class     DeviceClass
	Uncertain bool   // other gateways may reach the devices, but none has tried
	Hint      string // advice for the administrator
}

// dependencies returns the devices that are at risk in an outage, among the rows that match. It waits for their serving
// gateways for at most a second, or until ctx ends.
func (a *Assessor) dependencies(ctx context.Context, o outage, match func(placement.Session) bool) (all []Dependency) {
	add := func(k model.Key, entry gateway.ID, p assessment) {
		d := Dependency{Gateway: entry, Uncertain: p.outcome == api.Uncertain, Hint: p.hint}
		device, _ := a.store.Device(k) // the device may just have been removed
		d.Class = classOf(device, a.store.DeviceFile(k))
		i := slices.IndexFunc(all, func(e Dependency) bool {
			return e.Gateway == d.Gateway && e.Uncertain == d.Uncertain && e.Hint == d.Hint && e.Class == d.Class
		})
		if i < 0 {
			i = len(all)
			all = append(all, d)
		}
		all[i].Devices = append(all[i].Devices, k)
	}
	asked := map[model.Key]gateway.ID{}
	for row, outlook := range a.outlooks(match) {
		switch p, r := a.riskOf(row, outlook, o); {
		case r == riskIfActive && len(asked) < maxAsked:
			asked[row.Device] = a.sessions.EntryOf(row)
		case r != noRisk:
			add(row.Device, a.sessions.EntryOf(row), p)
		}
	}
	if len(asked) > 0 {
		stats := a.stats.Stats(ctx, slices.Collect(maps.Keys(asked))...)
		for k, entry := range asked {
			if riskIfActive.applies(k, stats) {
				add(k, entry, untried)
			}
		}
	}
	// the same order at all gateways
	slices.SortFunc(all, func(d, e Dependency) int { return cmp.Compare(e.Hint, d.Hint) })
	return all
}

// outlooks yields the serving gateways' rows that match, each with its outlook.
func (a *Assessor) outlooks(match func(placement.Session) bool) iter.Seq2[placement.Session, core.Outlook] {
	return a.sessions.Outlooks(slices.DeleteFunc(a.sessions.Table().ServedRows(), func(row placement.Session) bool {
		return !match(row)
	}))
}

// HostDependencies returns the connected devices that depend on one host, although other hosts accept devices. living
// must be the result of [session.Manager.Gateways]. ctx bounds the queries of other gateways.
func (a *Assessor) HostDependencies(ctx context.Context, living []session.Gateway) []Dependency {
	now := a.store.Now()
	o := outage{hosts: map[gateway.ID]uint64{}}
	for _, g := range living {
		o.hosts[g.Node] = g.Host
		if g.Takes {
			o.takers = append(o.takers, g.Node)
		}
	}
	return a.dependencies(ctx, o, func(row placement.Session) bool {
		_, lives := o.hosts[a.sessions.EntryOf(row)]
		return lives && a.stats.IsConnected(row, now)
	})
}

// Dependents counts the devices with keys that the failure of one gateway would cut off, certainly or possibly. ctx
// bounds the queries of other gateways.
func (a *Assessor) Dependents(ctx context.Context) (certain, uncertain int) {
	now := a.store.Now()
	hasKeys := func(row placement.Session) bool { return devices.HasKeys(row, now) }
	for _, d := range a.dependencies(ctx, a.gatewayOutage(), hasKeys) {
		if d.Uncertain {
			uncertain += len(d.Devices)
		} else {
			certain += len(d.Devices)
		}
	}
	return certain, uncertain
}

// CertainDependents returns only the first result of Dependents, and queries no other gateway.
func (a *Assessor) CertainDependents() (n int) {
	o := a.gatewayOutage()
	now := a.store.Now()
	hasKeys := func(row placement.Session) bool { return devices.HasKeys(row, now) }
	for row, outlook := range a.outlooks(hasKeys) {
		if p, r := a.riskOf(row, outlook, o); r == atRisk && p.outcome == api.CutOff {
			n++
		}
	}
	return n
}
