package service

import (
	"context"
	"errors"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// AdoptionCode implements [api.ShowAdoptionCode].
func (s *Service) AdoptionCode(ctx context.Context, q api.AdoptionCodeQuery) (api.AdoptionCode, error) {
	r := s.running.Load()
	code, renewed, err := s.membership.AdoptionCode(q.Renew)
	var known *api.Error
	if errors.As(err, &known) {
		return api.AdoptionCode{}, api.Errorf(api.Unavailable, known.Hint, "%v", err)
	}
	if err != nil {
		return api.AdoptionCode{}, err
	}
	action := "show"
	if renewed {
		action = "renew"
	}
	s.audit(ctx, action, "adoption code")
	return api.AdoptionCode{
		Code: code.String(), Mesh: r.Mesh.Addr().String(), Fingerprint: cluster.GatewayID(r.Mesh.ID()).String(),
	}, nil
}

// InspectGateway implements [api.InspectGateway].
func (s *Service) InspectGateway(ctx context.Context, a api.GatewayAt) (api.Candidate, error) {
	return s.membership.InspectGateway(ctx, a)
}

// AddGateway implements [api.AddGateway].
func (s *Service) AddGateway(ctx context.Context, a api.GatewayAt) (api.AddedGateway, error) {
	return s.membership.AddGateway(ctx, a)
}
