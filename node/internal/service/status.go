package service

import (
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/session"
)

// Status implements [api.ShowStatus].
func (s *Service) Status(context.Context) (api.Status, error) {
	r, err := s.started()
	if err != nil {
		return api.Status{}, err
	}
	public, _ := s.currentKey() // checkWireGuardKeys reports the error
	own := s.membership.Self()
	out := api.Status{
		Cluster: membership.ClusterName(r.Cluster.ID), Gateway: own.Name, ID: s.self.String(),
		Gateways: 1, Devices: s.store.CountDevices(), Sessions: r.Engine.Count(), Dataplane: r.Dataplane,
		PublicKey: model.KeyString(public), Version: s.cfg.Version,
		AuthFailures: r.Engine.Stats().Forged, Disk: s.disk(), Duplicates: s.membership.Duplicates(),
		Site: own.Site, Role: roleOf(own.Standby), Protocol: protocolText(), Format: cluster.Format, Older: []string{},
		Admin:    r.Admin(),
		Problems: problem.Only(s.cfg.Problems.Checks(problem.Fresh)),
	}
	out.PrivateEndpoint, out.Container = s.privateEndpoint(), s.cfg.Container
	out.DialsOut = s.sessions.DialsOut(s.self)
	out.FlowOffload = r.FlowOffload()
	state, reason := s.sessions.State()
	out.Ready, out.NotReady = state == session.StateActive || state == session.StateStandby, reason
	if reason == "" && s.membership.Phase() == datadir.Restored {
		reason = "restored from a backup; no other member of its cluster has admitted it yet"
	}
	out.State, out.Reason = string(state), reason
	pool, err := s.store.PoolInUse()
	if s.store.Damage() != nil { // the status must report that
		pool, err = s.store.Pool()
	}
	if err != nil {
		return api.Status{}, err
	}
	out.Pool, out.EarlierPools = pool.Prefixes[0].String(), []string{}
	for _, p := range pool.Prefixes[1:] {
		out.EarlierPools = append(out.EarlierPools, p.String())
	}
	for _, a := range s.store.WithoutFormat(cluster.Format) {
		out.Older = append(out.Older, a.Name)
	}
	view := s.peers.View()
	for _, g := range view.Where(peers.Gateway.Alive) {
		out.Gateways++
		out.Sessions += g.Load.Sessions
	}
	out.Virtual = s.virtualAddresses()
	out.Distant = s.distantGateways()
	missing := s.missingMembers(view)
	out.Failed, out.Stopped = []string{}, []string{}
	for _, g := range missing {
		if g.Presence == peers.Stopped {
			out.Stopped = append(out.Stopped, g.Name)
		} else {
			out.Failed = append(out.Failed, g.Name)
		}
	}
	return out, nil
}

// distantGateways returns the value for [api.Status.Distant].
func (s *Service) distantGateways() []string {
	distant := []string{}
	names := s.store.GatewayNames()
	for _, g := range s.sessions.Distant() {
		distant = append(distant, gatewayName(g.ID, names))
	}
	slices.Sort(distant)
	return distant
}

// privateEndpoint returns the value for [api.Status.PrivateEndpoint].
func (s *Service) privateEndpoint() string {
	if s.cfg.KnowsPublic {
		return ""
	}
	return s.membership.PrivateEndpoint()
}

// missingMembers returns the other members that are neither alive nor presumed dead, with the names from the store.
func (s *Service) missingMembers(view peers.View) (missing []peers.Gateway) {
	admissions := s.store.Admissions()
	names := s.store.GatewayNames()
	for _, a := range admissions {
		if g := view.Of(gateway.IDOf(a.Key)); g.ID != s.self && !g.Alive() && a.PresumedDead.IsZero() {
			g.Name = gatewayName(g.ID, names)
			missing = append(missing, g)
		}
	}
	return missing
}

// offlineMembers returns the names of the missing members.
func (s *Service) offlineMembers() (names []string) {
	for _, g := range s.missingMembers(s.peers.View()) {
		names = append(names, g.Name)
	}
	return names
}

// presumedDead returns the sorted names of the members that are presumed dead.
func (s *Service) presumedDead() []string {
	dead := slices.DeleteFunc(s.membership.Members(), func(n gateway.ID) bool { return !s.membership.PresumedDead(n) })
	if len(dead) == 0 {
		return nil
	}
	return gatewayNames(dead, s.store.GatewayNames())
}

// awaitedGateways returns the current gateways that are not presumed dead.
func (s *Service) awaitedGateways() []model.Gateway {
	return slices.DeleteFunc(s.store.CurrentGateways(), func(g model.Gateway) bool {
		return s.membership.PresumedDead(g.Node)
	})
}

// ClusterKey implements [api.ShowClusterKey].
func (s *Service) ClusterKey(ctx context.Context) (api.ClusterKey, error) {
	s.audit(ctx, "show", "cluster key")
	key, err := s.membership.ClusterKey()
	if err != nil {
		return api.ClusterKey{}, err
	}
	return api.ClusterKey{Key: key.String()}, nil
}

func (s *Service) disk() api.Disk {
	r := s.store.Room()
	return api.Disk{ReadOnly: r.ReadOnly, Free: r.Free, Needed: r.Needed}
}

func roleOf(standby bool) string {
	if standby {
		return api.Standby
	}
	return api.Active
}

const (
	storedWait = 300 * time.Millisecond // how long a response waits for a change to replicate
	storedPoll = 5 * time.Millisecond
)

// SyncStatus implements [api.SyncStatus].
func (s *Service) SyncStatus(ctx context.Context) (api.Sync, error) {
	out, err := s.syncCounts(ctx)
	if err != nil {
		return out, err
	}
	return out, s.running.Load().Replication.NameObjects(ctx, out.Peers)
}

// syncCounts is SyncStatus without the names of objects, which a diagnostics bundle could not replace by pseudonyms.
func (s *Service) syncCounts(context.Context) (api.Sync, error) {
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
		return api.Resynced{}, fault.Errorf(fault.Invalid, "choose another gateway; `gatemesh gateway list` shows them",
			"%s is this gateway itself", g.Name)
	}
	done, err := r.Replication.Repair(ctx, g.Node)
	if err != nil {
		return api.Resynced{}, fault.Errorf(fault.Unavailable,
			"check with `gatemesh cluster sync` whether that gateway is connected", "exchange with %s: %v", g.Name, err)
	}
	return done, nil
}

// Position implements [rpc.Writes].
func (s *Service) Position() any { return s.store.Mark() }

// Stored implements [rpc.Writes].
func (s *Service) Stored(ctx context.Context, before any) (rpc.Stored, bool) {
	r, mark := s.running.Load(), s.store.Mark()
	if r == nil || before == any(mark) {
		return rpc.Stored{}, false
	}
	admissions := s.store.Admissions()
	of := max(len(admissions), 1)
	for end := time.Now().Add(storedWait); ; {
		on := 1 + r.Replication.Copies(mark)
		if on > 1 || of == 1 || !time.Now().Before(end) || loop.Sleep(ctx, storedPoll) != nil {
			return rpc.Stored{On: min(on, of), Of: of}, true
		}
	}
}
