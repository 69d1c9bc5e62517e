package report

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/members"
)

// Doctor implements [api.Doctor].
func (s *Service) Doctor(ctx context.Context) ([]api.Check, error) {
	probed := s.cfg.Probe(ctx)
	if err := ctx.Err(); err != nil { // interrupted probes prove nothing
		return nil, err
	}
	if receivers, err := s.cfg.Alerts.Receivers(); err == nil && len(receivers) == 0 {
		probed = append(probed,
			problem.Passed("alerts", "no alert receiver is configured; add one with `gatemesh alert receiver add`"))
	}
	if endpoint := s.cfg.Files.PrivateEndpoint(); endpoint != "" {
		probed = append(probed, problem.PrivateEndpoint(endpoint, s.cfg.Container))
	}
	s.cfg.Problems.SetProbed(probed)
	all := s.cfg.Problems.Checks(problem.Fresh)
	// the gateways share the balancer, but only a device's owner sees its symptom
	for _, theirs := range s.cfg.Problems.Peers() {
		i := slices.IndexFunc(theirs, problem.BalancerFlows.Is)
		if i >= 0 && !slices.ContainsFunc(all, problem.BalancerFlows.Is) {
			all = append(all, theirs[i])
		}
	}
	return all, nil
}

// checkGateways reports the members that are absent, and the live members whose problems are unknown.
func (s *Service) checkGateways() (all []api.Check) {
	living := s.cfg.Sessions.Gateways()
	others := s.cfg.Problems.Peers()
	names := s.store.GatewayNames()
	for _, g := range s.absentGateways(living) {
		all = append(all, absentProblem(g, s.cfg.Membership.Self().Name))
	}
	if dead := s.cfg.Members.PresumedDead(); len(dead) > 0 {
		all = append(all, problem.GatewaysPresumedDead.New(
			fmt.Sprintf("ephemeral gateways that are presumed dead (%d): %s", len(dead), api.NameFew(dead)),
			"if they still run, reconnect them: they miss all changes, and are removed after 30 days; "+
				"otherwise wait, or run `gatemesh gateway remove NAME`"))
	}
	for _, g := range living {
		if _, known := others[g.Node]; !known && g.Node != s.cfg.Self {
			all = append(all, unknownProblems(members.Name(g.Node, names)))
		}
	}
	switch {
	case len(all) > 0:
		return all
	case len(living) == 1:
		return []api.Check{problem.Passed("gateways", "this is the only gateway")}
	}
	return []api.Check{problem.Passed("gateways", "all %d are connected", len(living))}
}

// absentProblem returns the problem of an absent gateway. self is the name of the reporting gateway.
func absentProblem(g peers.Gateway, self string) api.Check {
	remove := fmt.Sprintf("if it is gone for good, run `gatemesh gateway remove %[1]s`, or join a new gateway with --replace %[1]s",
		g.Name)
	switch {
	case g.Presence == peers.Refused:
		return problem.GatewayDown.About(g.Name, g.Name+" is not running", "start it; "+remove)
	case g.Exited():
		return problem.GatewayAbsent.About(g.Name, g.Name+" is not running", "start it; "+remove)
	}
	return problem.GatewayDown.About(g.Name,
		fmt.Sprintf("%s cannot see %s: that gateway has failed, or the network between the two is split", self, g.Name),
		"check its host and the network, or restart this gateway with --join and its new address; "+remove)
}

func unknownProblems(name string) api.Check {
	return problem.GatewayUnknown.About(name, name+" has not reported its problems",
		"wait until it has synced with this gateway; if that takes more than a few seconds, see `gatemesh cluster sync`")
}

// allProblems returns the problems in a gateway's status and those of its peers, critical ones first. A problem that
// every gateway reports is listed once, for the whole cluster.
func allProblems(st api.Status, others map[gateway.ID][]api.Check, name func(gateway.ID) string) []api.GatewayProblem {
	everywhere := func(c api.Check) bool {
		for _, theirs := range others {
			if !slices.Contains(theirs, c) {
				return false
			}
		}
		return len(others) > 0 && slices.Contains(st.Problems, c)
	}
	all := []api.GatewayProblem{}
	for _, c := range st.Problems {
		p := api.GatewayProblem{Check: c}
		if problem.KindOf(c).Scope == problem.Gateway && !everywhere(c) {
			p.Gateway = st.Gateway
		}
		all = append(all, p)
	}
	for id, theirs := range others {
		for _, c := range theirs {
			if !everywhere(c) {
				all = append(all, api.GatewayProblem{Check: c, Gateway: name(id)})
			}
		}
	}
	slices.SortStableFunc(all, func(a, b api.GatewayProblem) int {
		return cmp.Or(problem.BySeverity(a.Check, b.Check), cmp.Compare(a.Gateway, b.Gateway))
	})
	return all
}
