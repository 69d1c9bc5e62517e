package service

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/session"
)

// RemoveGateway implements [api.RemoveGateway].
func (s *Service) RemoveGateway(ctx context.Context, ref string) (api.RemovedGateway, error) {
	if s.sessions.Has(session.Starting) {
		return api.RemovedGateway{}, api.Errorf(api.Unavailable, "try again in a moment", "this gateway does not know yet which others are alive")
	}
	g, err := s.findGone(ref)
	tokens, err2 := s.tokensOf(g.Node)
	if err = cmp.Or(err, err2); err == nil {
		err = s.store.RemoveGateway(ctx, g.Node, tokens...)
	}
	if err != nil {
		return api.RemovedGateway{}, gatewayError(ref, err)
	}
	s.log.Info("gateway removed", "gateway", g.Name, "id", g.Node)
	return api.RemovedGateway{Name: g.Name, ID: g.Node.String()}, nil
}

// findGone finds a gateway that is not alive. Its replacement may run under the same name already.
func (s *Service) findGone(ref string) (cluster.Gateway, error) {
	all, err := s.store.AdmittedGateways()
	if err != nil {
		return cluster.Gateway{}, err
	}
	removed, err := s.store.Removals()
	if err != nil {
		return cluster.Gateway{}, err
	}
	all = slices.DeleteFunc(all, func(g cluster.Gateway) bool { _, ok := removed[g.Node]; return ok })
	alive := s.membership.Alive()
	gone := slices.DeleteFunc(slices.Clone(all), func(g cluster.Gateway) bool { return alive[g.Node] })
	if g, err := cluster.MatchGateway(gone, ref); !errors.Is(err, cluster.ErrNotFound) {
		return g, err
	}
	g, err := cluster.MatchGateway(all, ref)
	if err != nil {
		return g, err
	}
	return g, api.Errorf(api.Invalid, "take it out with `gatemesh gateway reset` there; if it is in the wrong hands, use `gatemesh gateway evict`",
		"%s is alive", g.Name)
}

// tokensOf returns the join tokens that a gateway has issued and that are not revoked.
func (s *Service) tokensOf(issuer cluster.GatewayID) (ids []cluster.TokenID, err error) {
	tokens, err := s.store.Tokens()
	for _, t := range tokens {
		if t.Issuer == issuer && !t.Revoked {
			ids = append(ids, t.ID)
		}
	}
	return ids, err
}
