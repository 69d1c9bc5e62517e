package conflicts

import (
	"context"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/service/request"
)

// SyncStatus implements [api.SyncStatus].
func (s *Service) SyncStatus(ctx context.Context) (api.Sync, error) {
	out, err := s.SyncCounts(ctx)
	if err != nil {
		return out, err
	}
	return out, s.cfg.Replication.NameObjects(ctx, out.Peers)
}

// SyncCounts is SyncStatus without the names of objects, which a diagnostics bundle could not replace by pseudonyms.
func (s *Service) SyncCounts(context.Context) (api.Sync, error) {
	out, err := s.cfg.Replication.Status()
	out.Gateway = s.cfg.Membership.Self().Name
	return out, err
}

// Resync implements [api.Resync].
func (s *Service) Resync(ctx context.Context, ref string) (api.Resynced, error) {
	g, err := s.store.FindGateway(ref)
	if err != nil {
		return api.Resynced{}, request.GatewayError(ref, err)
	}
	if g.Node == s.cfg.Self {
		return api.Resynced{}, fault.Errorf(fault.Invalid, "choose another gateway; `gatemesh gateway list` shows them",
			"%s is this gateway itself", g.Name)
	}
	done, err := s.cfg.Replication.Repair(ctx, g.Node)
	if err != nil {
		return api.Resynced{}, fault.Errorf(fault.Unavailable,
			"check with `gatemesh cluster sync` whether that gateway is connected", "exchange with %s: %v", g.Name, err)
	}
	return done, nil
}
