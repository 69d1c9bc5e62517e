package report

import (
	"fmt"
	"slices"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/members"
)

// split returns the value for [api.Status.Split].
func (s *Service) split() *api.Split {
	unreachable := s.cfg.Members.Unreachable()
	if len(unreachable) == 0 {
		return nil
	}
	alive := []gateway.ID{s.cfg.Self}
	for _, g := range s.cfg.Peers.View().Where(peers.Gateway.Alive) {
		alive = append(alive, g.ID)
	}
	split := &api.Split{
		ThisSide:  members.Names(alive, s.store.GatewayNames()),
		OtherSide: unreachable,
		Reached:   []string{},
		Unreached: []string{},
	}
	networks, _ := s.store.Networks() // the check of the networks reports the error
	for _, n := range networks {
		if slices.ContainsFunc(s.cfg.Exits(n), works) {
			split.Reached = append(split.Reached, n.Name)
		} else {
			split.Unreached = append(split.Unreached, n.Name)
		}
	}
	return split
}

// works reports whether an exit is in use, and nothing says that it cannot reach its network.
func works(e api.Exit) bool {
	return e.Rank > 0 && e.Health != api.ExitNoLink && e.Health != api.ExitProbeFails
}

// splitProblem returns one problem for all gateways of the other side. self is the name of the reporting gateway.
func splitProblem(split api.Split, self string) api.Check {
	subject := ""
	failed := "those gateways have failed"
	remove := "remove a gateway that is gone for good with `gatemesh gateway remove NAME`"
	if len(split.OtherSide) == 1 {
		subject = split.OtherSide[0]
		failed = "that gateway has failed"
		remove = removalHint(subject)
	}
	text := fmt.Sprintf("%s cannot see %s: %s, or the network is split; this side has %s%s",
		self, api.NameFew(split.OtherSide), failed, api.NameFew(split.ThisSide), networksText(split))
	return problem.GatewayDown.About(subject, text,
		"in a split both sides can serve devices, so make each revocation on both sides; "+
			"check the hosts and the network, and after a change of address restart this gateway with --join; "+remove)
}

// networksText continues a sentence about this side. It returns "" if the cluster has no networks.
func networksText(split api.Split) string {
	named := func(names []string) string {
		return api.ByNumber(len(names), "network ", "networks ") + api.NameFew(names)
	}
	switch {
	case len(split.Reached) > 0 && len(split.Unreached) > 0:
		return fmt.Sprintf(", and its devices reach %s, but not %s", named(split.Reached), named(split.Unreached))
	case len(split.Reached) > 0:
		return ", and its devices reach " + named(split.Reached)
	case len(split.Unreached) > 0:
		return ", and its devices do not reach " + named(split.Unreached)
	}
	return ""
}

// toldBySplit reports whether splitProblem already says what c says. split may be nil.
func toldBySplit(c api.Check, split *api.Split) bool {
	if split == nil {
		return false
	}
	return problem.GatewayCutOff.Is(c) || (problem.NetworkUnreachable.Is(c) && slices.Contains(split.Unreached, c.Subject))
}
