package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"gatemesh/mesh"
	"gatemesh/node/api"
)

// kindProblems is the mesh call that returns a peer's ownProblems.
const kindProblems mesh.Method[struct{}, []api.Check] = "problems"

// Limits on the problems that a peer can report for the overview page.
const (
	maxProblems    = 32
	maxProblemText = 600 // characters
)

// ownProblems returns the failed checks that concern this gateway rather than the whole cluster.
func (s *Service) ownProblems(r *Running) []api.Check {
	all := append(s.gatewayChecks(r), s.checkDisk(), s.checkReplicas(r))
	if c := s.checkDataplane(r); c.Result == api.Fail { // starting or draining is not an alarm
		all = append(all, c)
	}
	return slices.DeleteFunc(all, func(c api.Check) bool { return c.Result == api.OK })
}

func (s *Service) onProblems(context.Context, mesh.GatewayID, struct{}) ([]api.Check, error) {
	r, err := s.started()
	if err != nil {
		return nil, err
	}
	return s.ownProblems(r), nil
}

// sanitizeProblems bounds the problems that another gateway reports, and makes their texts printable.
func sanitizeProblems(all []api.Check) []api.Check {
	line := func(s string) string { return fmt.Sprintf("%.*s", maxProblemText, printable(s)) }
	all = all[:min(len(all), maxProblems)]
	for i, c := range all {
		all[i] = api.Check{Name: line(c.Name), Result: api.Warn, Text: line(c.Text), Hint: line(c.Hint)}
		if c.Result == api.Fail {
			all[i].Result = api.Fail
		}
	}
	return all
}

// askProblems queries the connected gateways for their problems. It returns, by gateway ID, a function that yields the reply.
func (s *Service) askProblems(ctx context.Context, r *Running) map[string]func() []api.Check {
	answers := map[string]func() []api.Check{s.self.String(): func() []api.Check { return s.ownProblems(r) }}
	for _, m := range r.Mesh.Members() {
		if !m.Linked {
			s.problems.Delete(m.ID)
			continue
		}
		p, _ := s.problems.LoadOrStore(m.ID, &polled[[]api.Check]{})
		answers[m.ID.String()] = p.(*polled[[]api.Check]).start(ctx, func(ctx context.Context) []api.Check {
			all, _ := kindProblems.Call(ctx, r.Mesh, m.ID, struct{}{}) // a peer that stays unreachable has its own alarm
			return sanitizeProblems(all)
		})
	}
	return answers
}

// alarms returns the problems of the cluster and of its gateways, failures first.
func (s *Service) alarms(st api.Status, gateways []api.Gateway, absent []absentGateway, answers map[string]func() []api.Check) []api.Alarm {
	var all []api.Alarm
	for _, g := range absent {
		all = append(all, api.Alarm{Gateway: g.name, Check: g.check(st.Gateway)})
	}
	asked := 0
	for _, g := range gateways {
		if answer := answers[g.ID]; answer != nil {
			asked++
			for _, c := range answer() {
				all = append(all, api.Alarm{Check: c, Gateway: g.Name})
			}
		}
	}
	for _, c := range append(s.clusterChecks(), s.checkVersions()) {
		if c.Result != api.OK {
			all = append(all, api.Alarm{Check: c})
		}
	}
	return mergeAlarms(all, asked)
}

// mergeAlarms merges a problem that all gateways report into one alarm, and sorts failures first.
func mergeAlarms(all []api.Alarm, gateways int) []api.Alarm {
	have := map[api.Check]int{}
	for _, a := range all {
		have[a.Check]++
	}
	merged := []api.Alarm{}
	for _, a := range all {
		if gateways > 1 && have[a.Check] >= gateways {
			a.Gateway = ""
		}
		if !slices.Contains(merged, a) {
			merged = append(merged, a)
		}
	}
	slices.SortStableFunc(merged, func(a, b api.Alarm) int { return cmp.Compare(b2i(b.Result == api.Fail), b2i(a.Result == api.Fail)) })
	return merged
}

// check returns the alarm for an absent gateway. self is the name of the reporting gateway.
func (g absentGateway) check(self string) api.Check {
	c := api.Check{Name: "gateway", Result: api.Fail}
	remove := fmt.Sprintf("if it is gone for good, `gatemesh gateway remove %s`", g.name)
	if g.stopped {
		c.Text, c.Hint = g.name+" is not running", "start it; "+remove
	} else {
		c.Text = fmt.Sprintf("%s cannot see %s: it has failed, or the network between them is split", self, g.name)
		c.Hint = "check its host and the network; " + remove
	}
	return c
}
