package service

import (
	"context"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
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
	public, _ := s.CurrentKey() // checkWireGuardKeys reports the error
	own := s.membership.Self()
	out := api.Status{
		Cluster: membership.ClusterName(r.Cluster.ID), Gateway: own.Name, ID: s.self.String(),
		Gateways: 1, Devices: s.store.CountDevices(), Sessions: r.Engine.Count(), Dataplane: r.Dataplane,
		PublicKey: model.KeyString(public), Version: s.cfg.Version,
		AuthFailures: r.Engine.Stats().Forged, Disk: s.disk(), Duplicates: s.membership.Duplicates(),
		Site: own.Site, Role: RoleOf(own.Standby), Protocol: ProtocolText(), Format: cluster.Format, Older: []string{},
		Admin:    r.Admin(),
		Problems: problem.Only(s.cfg.Problems.Checks(problem.Fresh)),
	}
	out.PrivateEndpoint, out.Container = s.PrivateEndpoint(), s.cfg.Container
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
	out.Virtual = s.VirtualAddresses()
	out.Distant = s.distantGateways()
	missing := s.Missing(view)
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
		distant = append(distant, Name(g.ID, names))
	}
	slices.Sort(distant)
	return distant
}

func (s *Service) disk() api.Disk {
	r := s.store.Room()
	return api.Disk{ReadOnly: r.ReadOnly, Free: r.Free, Needed: r.Needed}
}
