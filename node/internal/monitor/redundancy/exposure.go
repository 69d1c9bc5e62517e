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
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
)

const (
	// maxAsked limits the number of devices of which the serving gateways are asked whether they are switched off.
	maxAsked = 512
	// askTimeout bounds the wait for their answers.
	askTimeout = 300 * time.Millisecond
)

// Exposure says which devices a single failure would or might cut off.
type Exposure struct {
	// Certain and Uncertain count the devices with keys that depend on one gateway.
	Certain, Uncertain int
	// ByHost has the connected devices that depend on one host, although other hosts accept devices.
	ByHost []Dependency
}

// Dependency is a group of devices that the same failure would or might cut off.
type Dependency struct {
	Gateway   gateway.ID // their entry gateway
	Devices   []model.Key
	Class     DeviceClass
	Uncertain bool   // other gateways may reach the devices, but none has tried
	Hint      string // advice for the administrator
}

// cachedExposure is a result of [Assessor.Exposure].
type cachedExposure struct {
	Exposure
	of      outage
	expires time.Time
}

// Exposure returns what depends on single gateways and hosts. living must be the result of [session.Manager.Gateways].
// The call waits for other gateways for at most 300 ms.
//
// It reads every session, so the result is cached for [loop.CacheTTL], or until the gateways change. The caller must
// not modify it.
func (a *Assessor) Exposure(living []session.Gateway) Exposure {
	began := time.Now()
	o := hostOutage(living)
	last := a.exposure.Load()
	if last != nil && began.Before(last.expires) && last.of.equal(o) {
		return last.Exposure
	}
	e := a.findExposure(o)
	a.exposure.Store(&cachedExposure{e, o, began.Add(loop.CacheTTL(time.Since(began)))})
	return e
}

func (o outage) equal(other outage) bool {
	return slices.Equal(o.takers, other.takers) && maps.Equal(o.hosts, other.hosts)
}

// findExposure assesses the failure of each device's entry gateway, and that of the gateway's host, in one pass.
func (a *Assessor) findExposure(host outage) (e Exposure) {
	ofGateway := riskSearch{assessor: a, outage: outage{takers: host.takers}}
	ofHost := riskSearch{assessor: a, outage: host}
	now := a.store.Now()
	for row, outlook := range a.outlooks(now) {
		ofGateway.examine(row, outlook)
		_, lives := host.hosts[outlook.Entry]
		// A device that was just taken over counts although it is not connected yet, or the answer would be yes meanwhile.
		if lives && a.sessions.RouteLives(row) && !a.sessions.MayHaveLeft(row) {
			ofHost.examine(row, outlook)
		}
	}
	stats := a.ask(slices.Concat(ofGateway.unsure, ofHost.unsure))
	for _, d := range ofGateway.finish(stats) {
		if d.Uncertain {
			e.Uncertain += len(d.Devices)
		} else {
			e.Certain += len(d.Devices)
		}
	}
	e.ByHost = ofHost.finish(stats)
	return e
}

// outlooks yields the serving gateways' rows of the devices that have keys, each with its outlook.
func (a *Assessor) outlooks(now time.Time) iter.Seq2[placement.Session, core.Outlook] {
	return a.sessions.Outlooks(slices.DeleteFunc(a.sessions.Table().ServedRows(), func(row placement.Session) bool {
		return !session.HasKeys(row, now)
	}))
}

// ask returns what the serving gateways know about the rows' devices.
func (a *Assessor) ask(rows []placement.Session) devices.Stats {
	if len(rows) == 0 {
		return devices.Stats{}
	}
	keys := map[model.Key]bool{}
	for _, row := range rows {
		keys[row.Device] = true
	}
	ctx, cancel := context.WithTimeout(context.Background(), askTimeout)
	defer cancel()
	return a.stats.Stats(ctx, slices.Collect(maps.Keys(keys))...)
}

// riskSearch collects the devices that are at risk in an outage.
type riskSearch struct {
	assessor *Assessor
	outage   outage
	found    []Dependency
	unsure   []placement.Session // at risk unless they are switched off; at most maxAsked
}

func (s *riskSearch) examine(row placement.Session, outlook core.Outlook) {
	switch p, r := s.assessor.riskOf(row, outlook, s.outage); {
	case r == riskIfActive && len(s.unsure) < maxAsked:
		s.unsure = append(s.unsure, row)
	case r != noRisk:
		s.add(row, p)
	}
}

func (s *riskSearch) add(row placement.Session, p assessment) {
	a := s.assessor
	d := Dependency{Gateway: a.sessions.EntryOf(row), Uncertain: p.outcome == api.Uncertain, Hint: p.hint}
	device, _ := a.store.Device(row.Device) // the device may just have been removed
	d.Class = classOf(device, a.store.DeviceFile(row.Device))
	i := slices.IndexFunc(s.found, func(e Dependency) bool {
		return e.Gateway == d.Gateway && e.Uncertain == d.Uncertain && e.Hint == d.Hint && e.Class == d.Class
	})
	if i < 0 {
		i = len(s.found)
		s.found = append(s.found, d)
	}
	s.found[i].Devices = append(s.found[i].Devices, row.Device)
}

// finish returns the devices that are at risk. stats must cover the unsure devices.
func (s *riskSearch) finish(stats devices.Stats) []Dependency {
	for _, row := range s.unsure {
		if riskIfActive.applies(row.Device, stats) {
			s.add(row, untried)
		}
	}
	// the same order at all gateways
	slices.SortFunc(s.found, func(d, e Dependency) int { return cmp.Compare(e.Hint, d.Hint) })
	return s.found
}

// CertainDependents returns [Exposure.Certain]. It uses no cache, and queries no other gateway.
func (a *Assessor) CertainDependents() (n int) {
	o := a.gatewayOutage()
	for row, outlook := range a.outlooks(a.store.Now()) {
		p, r := a.riskOf(row, outlook, o)
		if r == atRisk && p.outcome == api.CutOff {
			n++
		}
	}
	return n
}
