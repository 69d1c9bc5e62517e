package service

import (
	"context"
	"slices"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/datadir"
	"gatemesh/node/membership"
)

// Status implements [api.Clusters].
func (s *Service) Status(context.Context) (api.Status, error) {
	r, err := s.started()
	if err != nil {
		return api.Status{}, err
	}
	own := s.membership.Self()
	out := api.Status{
		Cluster: membership.ClusterName(r.Cluster.ID), Gateway: own.Name, ID: s.self.String(),
		Ready: s.sessions.Ready(), NotReady: s.sessions.NotReady(), Gateways: 1,
		Devices: s.store.CountDevices(), Sessions: r.Engine.Count(), Dataplane: r.Dataplane,
		PublicKey: cluster.KeyString(r.PublicKey), Pool: r.Cluster.Pool.String(), Version: s.cfg.Version,
		AuthFailures: r.Engine.Stats().Forged, Disk: s.disk(), Duplicates: s.membership.Duplicates(),
		Role: roleOf(own.Standby), Protocol: protocolText(), Format: cluster.Format, Older: []string{},
		Problems: slices.DeleteFunc(s.standingChecks(r), func(c api.Check) bool { return c.Result == api.OK }),
	}
	state, reason := s.sessions.State()
	if reason == "" && s.membership.Phase() == datadir.Restored {
		reason = "restored from a backup; no other member of its cluster has admitted it yet"
	}
	out.State, out.Reason = string(state), reason
	older, err := s.store.WithoutFormat(cluster.Format)
	if err != nil {
		return api.Status{}, err
	}
	for _, a := range older {
		out.Older = append(out.Older, a.Name)
	}
	for _, m := range r.Mesh.Members() {
		if m.Status == mesh.Alive {
			out.Gateways++
			out.Sessions += s.sessions.Peer(cluster.Node(m.ID)).Sessions
		}
	}
	return out, nil
}

// ClusterKey implements [api.Clusters].
func (s *Service) ClusterKey(ctx context.Context) (api.ClusterKey, error) {
	if _, err := s.started(); err != nil {
		return api.ClusterKey{}, err
	}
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
