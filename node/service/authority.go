package service

import (
	"context"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Authority implements [api.ShowAuthority].
func (s *Service) Authority(ctx context.Context) (api.Authority, error) {
	r := s.running.Load()
	return r.Authority(cluster.WithActor(ctx, Actor)) // audit any write as the gateway's, not the caller's
}
