package service

import (
	"context"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Authority implements [api.Authorities].
func (s *Service) Authority(ctx context.Context) (api.Authority, error) {
	r, err := s.started()
	if err != nil {
		return api.Authority{}, err
	}
	return r.Authority(cluster.WithActor(ctx, Actor)) // what it may write is not the caller's doing
}
