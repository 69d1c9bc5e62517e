package service

import (
	"context"
	"io"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/monitor/metrics"
	"gatemesh/node/internal/problem"
)

// Metrics implements [api.Metrics].
func (s *Service) Metrics(ctx context.Context, q api.MetricsQuery, w io.Writer) error {
	b, err := s.Scrape(ctx, q)
	if err == nil {
		_, err = w.Write(b)
	}
	return err
}

// SharedMetrics is like Metrics, for unauthenticated callers. The result is cached, so that requests cost at most 1 %
// of a core (see cacheTTL). It has the format [api.MetricsText], and the caller must not modify it.
func (s *Service) SharedMetrics(ctx context.Context) ([]byte, error) {
	return s.metrics.Get(ctx, nil, 0, func() ([]byte, error) { return s.Scrape(ctx, api.MetricsQuery{}) })
}

// Scrape collects and encodes the metrics. Calls are serialized to use at most one core. The result is buffered, so a
// slow reader blocks no other caller.
func (s *Service) Scrape(ctx context.Context, q api.MetricsQuery) ([]byte, error) {
	r, err := s.started()
	if err != nil {
		return nil, err
	}
	select {
	case s.scraping <- struct{}{}:
		defer func() { <-s.scraping }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	m, err := s.snapshot(r)
	if err == nil && q.Devices {
		m.Devices = s.deviceMetrics(r)
	}
	if err != nil {
		return nil, err
	}
	return metrics.Encode(m, q.Format)
}

// snapshot collects the metrics. It reads all devices or queries other gateways only as often as [problem.Background]
// allows.
func (s *Service) snapshot(r *Running) (*metrics.Snapshot, error) {
	own := s.membership.Self()
	m := &metrics.Snapshot{
		Name: own.Name, ID: s.self.String(), Cluster: membership.ClusterName(r.Cluster.ID), Site: own.Site,
		Dataplane: r.Dataplane, Version: s.cfg.Version, Connected: r.Engine.Count(), Capacity: own.Capacity,
		Checks: s.cfg.Problems.Checks(problem.Background),
		Logins: s.logins.byOutcome(), Virtual: map[string]bool{},
		Engine: r.Engine.Stats(), Sessions: s.cfg.SessionStats.Counters(), DNS: r.DNS.Counters(),
	}
	m.State, _ = s.sessions.State()
	m.Alerts = metrics.Alerts(r.Alerts.Stats())
	m.FlowLog = metrics.FlowLog(r.FlowLog.Stats())
	m.Dependent = s.cfg.Assessor.CertainDependents()
	if trend := s.trend.Load(); trend.Sampled {
		m.CanLoseOne = &trend.CanLoseOne
	}
	if admin := r.Admin(); admin != nil {
		m.Certificate = admin.Expires
	}
	for _, v := range s.cfg.Virtual.All() {
		m.Virtual[v.Addr.String()] = v.Holder == s.self
	}
	m.MeshSent = r.Mesh.SentBytes()
	m.Store = s.storeMetrics()
	var err error
	if m.Peers, err = s.peerMetrics(r, m.Sessions.Losses); err != nil {
		return nil, err
	}
	if m.Networks, err = s.DescribeNetworks(r); err != nil {
		return nil, err
	}
	return m, nil
}

func (s *Service) storeMetrics() metrics.Store {
	m := s.diskUsage.Call(s.measureDisk, s.hasDiskFault)
	m.Devices = s.store.CountDevices()
	m.WireGuardKeys = len(s.store.WireGuardKeys())
	m.ReadOnly = s.store.Room().ReadOnly
	m.HistorySize = s.cfg.History.Size()
	return m
}

// measureDisk returns the metrics that come from the file system. It blocks if the disk hangs.
func (s *Service) measureDisk() (m metrics.Store) {
	m.Size, m.Commits = s.store.Usage()
	if free, size, err := cluster.MeasureDisk(s.cfg.Data); err == nil {
		m.DiskFree, m.DiskSize = free, size
	}
	return m
}

func (s *Service) hasDiskFault() bool { return s.store.DiskHealth().Fault() != nil }

func (s *Service) peerMetrics(r *Running, losses map[gateway.ID]uint64) (all []metrics.Peer, err error) {
	gateways := s.store.CurrentGateways()
	names, view := DistinctNames(gateways), s.peers.View()
	replicas, err := r.Replication.Peers(names)
	for id, name := range names {
		i := slices.IndexFunc(replicas, func(p api.SyncPeer) bool { return p.ID == id.String() })
		if i < 0 { // this gateway, or not a member
			continue
		}
		g := view.Of(id)
		p := metrics.Peer{
			Name: name, Losses: losses[id], Up: g.Alive(), RTT: g.RTT, Relayed: !g.Relay.IsZero(),
			Lacks: replicas[i].Behind, Trunk: r.Engine.TrunkStats(id),
		}
		if p.Lacks > 0 {
			p.Lag = max(time.Since(replicas[i].Since), 0).Truncate(time.Second) // Since has a resolution of one second
		}
		p.ClockOffset, p.ClockKnown = g.ClockOffset()
		all = append(all, p)
	}
	return all, err
}

func (s *Service) deviceMetrics(r *Running) (all []metrics.Device) {
	for _, d := range s.store.Devices() {
		if session := r.Engine.Session(d.Key); session.Confirmed {
			all = append(all, metrics.Device{Name: d.Name, Key: model.KeyString(d.Key), Session: session})
		}
	}
	return all
}
