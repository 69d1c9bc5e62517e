package service

import (
	"context"
	"errors"
	"fmt"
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
	if err == nil {
		err = s.store.RemoveGateway(ctx, g.Node)
	}
	if err != nil {
		return api.RemovedGateway{}, gatewayError(ref, err)
	}
	s.log.Info("gateway removed", "gateway", g.Name, "id", g.Node)
	return api.RemovedGateway{Name: g.Name, ID: g.Node.String()}, s.revokeTokensOf(ctx, g)
}

// findGone finds a gateway that is not alive, even if a running replacement has the same name.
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
	return g, api.Errorf(api.Invalid, "run `gatemesh gateway reset` on it; if it is compromised, use `gatemesh gateway evict`",
		"%s is alive", g.Name)
}

// revokeTokensOf revokes the join tokens of a gateway that has just been evicted or removed. It continues if the caller
// disconnects, because the request cannot be repeated.
func (s *Service) revokeTokensOf(ctx context.Context, g cluster.Gateway) error {
	if err := s.store.RevokeTokensOf(context.WithoutCancel(ctx), g.Node); err != nil {
		return fmt.Errorf("%s is no longer a member, but its join tokens could not be revoked: %w", g.Name, err)
	}
	return nil
}
