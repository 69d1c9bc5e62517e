package service

import (
	"cmp"
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/session"
)

// overviewAge is how long all callers share an overview, unless the store changes in other things than devices, or
// gateways come or go.
const overviewAge = time.Second

// Overview implements [api.Overviews]. Its slices are shared: read only.
func (s *Service) Overview(ctx context.Context) (api.Overview, error) {
	r, err := s.started()
	if err != nil {
		return api.Overview{}, err
	}
	living := s.sessions.Gateways()
	state := [...]any{s.gatewayVersion(living), s.changes.read().other}
	return s.overview.get(ctx, state, overviewAge, func() (api.Overview, error) { return s.newOverview(ctx, r, living) })
}

func (s *Service) newOverview(ctx context.Context, r *Running, living []session.Gateway) (o api.Overview, err error) {
	problems := s.askProblems(ctx, r) // first: the answers come meanwhile
	if o.Status, err = s.Status(ctx); err != nil {
		return o, err
	}
	if o.Gateways, err = s.ListGateways(ctx); err != nil {
		return o, err
	}
	names, err1 := s.store.GatewayNames()
	absent, err2 := s.absentGateways(r, living, names)
	conflicts, err3 := s.indexConflicts(ctx)
	e, err4 := s.exposed(ctx, living)
	if err := cmp.Or(err1, err2, err3, err4); err != nil {
		return o, err
	}
	name := func(n cluster.Node) string { return gatewayName(n, names) }
	v := judge(o.Status.Gateway, e.hosts(living, name), absent)
	o.CanLoseOne, o.Because, o.Hint, o.Losses = v.yes, v.because, v.hint, v.losses
	o.Moves, o.Conflicts = s.sessions.Moves(name), conflicts.count
	o.Alarms = s.alarms(o.Status, o.Gateways, absent, problems)
	rates := s.load.look(s.cfg.Now(), living, false)
	o.Now, o.Traffic = rates.sample(s.cfg.Now()), []api.Traffic{}
	for _, g := range living {
		o.Traffic = append(o.Traffic, api.Traffic{Gateway: name(g.Node), Rx: rates[g.Node].rx, Tx: rates[g.Node].tx})
	}
	return o, nil
}

// absentGateways returns the members that are not among the living, by name. One that is just connecting is neither.
func (s *Service) absentGateways(r *Running, living []session.Gateway, names map[cluster.Node]string) (absent []absentGateway, err error) {
	admissions, err := s.store.Admissions()
	members := map[cluster.Node]mesh.Member{}
	for _, m := range r.Mesh.Members() {
		members[cluster.Node(m.ID)] = m
	}
	for _, a := range admissions {
		id := cluster.NodeOf(a.Key)
		if m := members[id]; !m.Linked && !slices.ContainsFunc(living, func(g session.Gateway) bool { return g.Node == id }) {
			absent = append(absent, absentGateway{gatewayName(id, names), m.Exited || m.Status == mesh.Left})
		}
	}
	slices.SortFunc(absent, func(a, b absentGateway) int { return cmp.Compare(a.name, b.name) })
	return absent, err
}

// exposure is what the death of each host would do to the connected devices.
type exposure struct {
	groups  [][]cluster.Node // the gateways of each host
	risks   []risk           // of each group
	devices map[cluster.Key]bool
}

// exposed reads every session, so it does that again only when gateways have changed, or after a while.
func (s *Service) exposed(ctx context.Context, living []session.Gateway) (exposure, error) {
	return s.exposure.get(ctx, s.gatewayVersion(living), overviewAge, func() (exposure, error) {
		e := exposure{groups: byHost(living), devices: map[cluster.Key]bool{}}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*pollPatience) // the result is for others, too
		defer cancel()
		for _, x := range s.sessions.Exposures(ctx, e.groups) {
			keys := slices.Concat(x.Certain, x.Uncertain)
			for _, k := range keys {
				e.devices[k] = true
			}
			e.risks = append(e.risks, risk{len(x.Certain), len(x.Uncertain), s.fewNames(keys), x.Hint})
		}
		return e, nil
	})
}

// fewNames returns the sorted names of devices; none if they are too many for a sentence.
func (s *Service) fewNames(devices []cluster.Key) (names []string) {
	const few = 3
	if len(devices) > few {
		return nil
	}
	for _, k := range devices {
		d, _ := s.store.Device(k) // it may just have been removed
		names = append(names, cmp.Or(d.Name, cluster.KeyString(k)))
	}
	slices.Sort(names)
	return names
}

// byHost groups gateways by their machine.
func byHost(living []session.Gateway) (groups [][]cluster.Node) {
	var first []session.Gateway // of each group
	for _, g := range living {
		i := slices.IndexFunc(first, func(o session.Gateway) bool { return g.Host == o.Host })
		if i < 0 {
			i, first, groups = len(first), append(first, g), append(groups, nil)
		}
		groups[i] = append(groups[i], g.Node)
	}
	return groups
}

// hosts joins the exposure with the present load of the same gateways. They are sorted by name.
func (e exposure) hosts(living []session.Gateway, name func(cluster.Node) string) []host {
	hosts := make([]host, len(e.groups))
	for i, group := range e.groups {
		h := host{risk: e.risks[i]}
		for _, g := range living {
			if !slices.Contains(group, g.Node) {
				continue
			}
			h.gateways, h.devices = append(h.gateways, name(g.Node)), h.devices+g.Sessions
			if g.Takes {
				h.takers, h.capacity, h.load = append(h.takers, name(g.Node)), h.capacity+g.Capacity, h.load+g.Sessions
			}
		}
		slices.Sort(h.gateways)
		hosts[i] = h
	}
	slices.SortFunc(hosts, func(a, b host) int { return slices.Compare(a.gateways, b.gateways) })
	return hosts
}
