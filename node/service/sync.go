package service

import (
	"context"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

const (
	storedWait = 300 * time.Millisecond // how long a response waits for a change to replicate
	storedPoll = 5 * time.Millisecond
)

// SyncStatus implements [api.SyncStatus].
func (s *Service) SyncStatus(context.Context) (api.Sync, error) {
	r := s.running.Load()
	out, err := r.Replication.Status()
	out.Gateway = s.membership.Self().Name
	return out, err
}

// Resync implements [api.Resync].
func (s *Service) Resync(ctx context.Context, ref string) (api.Resynced, error) {
	r := s.running.Load()
	g, err := s.store.FindGateway(ref)
	if err != nil {
		return api.Resynced{}, gatewayError(ref, err)
	}
	if g.Node == s.self {
		return api.Resynced{}, api.Errorf(api.Invalid, "name another gateway; `gatemesh gateway list` shows them", "%s is this gateway itself", g.Name)
	}
	done, err := r.Replication.Repair(ctx, g.Node)
	if err != nil {
		return api.Resynced{}, api.Errorf(api.Unavailable, "see in `gatemesh sync status` whether it is connected", "exchange with %s: %v", g.Name, err)
	}
	return done, nil
}

// Position implements [api.Writes].
func (s *Service) Position() any { return s.store.Mark() }

// Stored implements [api.Writes].
func (s *Service) Stored(ctx context.Context, before any) (api.Stored, bool) {
	r, mark := s.running.Load(), s.store.Mark()
	if r == nil || before == any(mark) {
		return api.Stored{}, false
	}
	admissions, err := s.store.Admissions()
	if err != nil {
		return api.Stored{}, false
	}
	of := max(len(admissions), 1)
	for end := time.Now().Add(storedWait); ; {
		on := 1 + r.Replication.Copies(mark)
		if on > 1 || of == 1 || !time.Now().Before(end) || loop.Sleep(ctx, storedPoll) != nil {
			return api.Stored{On: min(on, of), Of: of}, true
		}
	}
}
