package service

import (
	"context"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Authority implements [api.ShowAuthority].
func (s *Service) Authority(ctx context.Context) (api.Authority, error) {
	r := s.running.Load()
	return r.Authority(cluster.WithActor(ctx, Actor)) // what it may write is not the caller's doing
}
