package service

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership"
)

const (
	leaveWait   = 5 * time.Second        // for the last writes to replicate
	answerGrace = 500 * time.Millisecond // for the response to be sent before the gateway stops
	stopNotice  = 500 * time.Millisecond // for heartbeats from gateways that are stopping at the same time
)

// ResetGateway implements [api.ResetGateway]. The reset is on disk before the others are told: if the process ends in between,
// the gateway is a new one at its next start all the same, and the others miss the old one until they remove it.
func (s *Service) ResetGateway(ctx context.Context, q api.Reset) (out api.ResetDone, err error) {
	r := s.running.Load()
	others := 0
	for _, m := range r.Mesh.Members() {
		if m.Status == mesh.Alive {
			others++
		}
	}
	if others > 0 && !q.Force {
		return out, api.Errorf(api.Unavailable, "add --force: its devices move to them first",
			"%d other gateways are connected", others)
	}
	if err := s.store.Refusal(); err != nil {
		return out, err
	}
	if !s.resetting.TryLock() {
		return out, api.Errorf(api.Unavailable, "wait until it has finished", "the gateway is leaving already")
	}
	out.Cluster = membership.ClusterName(r.Cluster.ID)
	out.Moved, out.Left = s.sessions.Evacuate(ctx)
	if out.Saved, err = s.membership.Reset(ctx); err != nil {
		s.resetting.Unlock()
		return out, err
	}
	ctx = context.WithoutCancel(ctx) // the reset is irreversible, so finish even if the caller is gone
	out.Told = s.leaveMesh(ctx, r, others)
	s.log.Warn("this gateway left its cluster and stops", "cluster", out.Cluster, "told", out.Told, "saved", out.Saved)
	time.AfterFunc(answerGrace, s.cfg.Stop)
	return out, nil
}

// LeaveAtStop ends the membership of an ephemeral gateway that is stopping. The gateway stays a member unless a gateway that
// keeps running has all its changes, because its data directory may hold the only copy.
func (s *Service) LeaveAtStop(ctx context.Context) {
	r, err := s.started()
	if err != nil || s.store.Refusal() != nil || loop.Sleep(ctx, stopNotice) != nil {
		return
	}
	others, staying := 0, 0
	for _, m := range r.Mesh.Members() {
		if m.Linked {
			others++
			if !s.sessions.Peer(cluster.GatewayID(m.ID)).Draining {
				staying++
			}
		}
	}
	if staying == 0 || s.awaitCopies(ctx, r, others) <= others-staying {
		s.log.Warn("this ephemeral gateway stays a member: no remaining gateway is known to have its changes")
		return
	}
	if err := s.membership.ResetAtStop(ctx); err != nil {
		s.log.Warn("this ephemeral gateway could not leave its cluster; the others remove it later", "err", err)
		return
	}
	s.log.Info("this ephemeral gateway left its cluster", "told", s.leaveMesh(ctx, r, others))
}

// JoinCluster implements [api.JoinCluster].
func (s *Service) JoinCluster(ctx context.Context, j api.Join) (api.Joining, error) {
	out, err := s.membership.Rejoin(ctx, j)
	if out.Accepted {
		time.AfterFunc(answerGrace, s.cfg.Stop)
	}
	return out, err
}

// leaveMesh waits up to leaveWait for the last writes to replicate to all other gateways, then leaves the mesh. It returns the
// number of gateways that have the writes.
func (s *Service) leaveMesh(ctx context.Context, r *Running, others int) (told int) {
	told = s.awaitCopies(ctx, r, others)
	if err := r.Mesh.Leave(ctx); err != nil {
		s.log.Warn("mesh leave failed", "err", err)
	}
	return told
}

// awaitCopies waits up to leaveWait until want other gateways have this gateway's last writes. It returns the number that do.
func (s *Service) awaitCopies(ctx context.Context, r *Running, want int) int {
	mark := s.store.Mark()
	for end := time.Now().Add(leaveWait); ; {
		copies := r.Replication.Copies(mark)
		if copies >= want || !time.Now().Before(end) || loop.Sleep(ctx, storedPoll) != nil {
			return copies
		}
	}
}
