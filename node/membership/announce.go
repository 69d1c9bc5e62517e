package membership

import (
	"context"
	"maps"

	"golang.org/x/sync/errgroup"

	"gatemesh/mesh/discovery"
	"gatemesh/node/loop"
)

// discoveryConfig returns the configuration for LAN discovery under a cluster key. port is this gateway's mesh port; 0 means the
// configured port.
func (m *Manager) discoveryConfig(key ClusterKey, port uint16) (discovery.Config, error) {
	if port == 0 {
		var err error
		if _, port, err = SplitPort(m.cfg.Listen); err != nil {
			return discovery.Config{}, err
		}
	}
	return discovery.Config{
		Key: m.cfg.Identity, ClusterKey: key, Port: port, LAN: m.cfg.LAN,
		Log: m.log.With("component", "mesh"),
	}, nil
}

// announce announces this gateway on the LAN as a member, once under each valid cluster key.
func (m *Manager) announce(ctx context.Context) error {
	for ctx.Err() == nil {
		keys, err := m.clusterKeys()
		if err != nil {
			m.log.Warn("cannot announce this gateway on the LAN", "err", err)
		}
		under, stop := context.WithCancel(ctx)
		var g errgroup.Group
		for _, k := range keys {
			g.Go(func() error { m.announceUnder(under, k); return nil })
		}
		for same := true; ctx.Err() == nil && same; {
			loop.Wait(ctx, m.announceChanged, nil)
			now, err := m.clusterKeys()
			same = err == nil && sameKeys(keys, now) || err != nil && len(keys) == 0
		}
		stop()
		_ = g.Wait()
	}
	return nil
}

// announceUnder announces this gateway until ctx ends. A failure is only logged, because other gateways can still use --join.
func (m *Manager) announceUnder(ctx context.Context, key ClusterKey) {
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err == nil {
		cfg.Cluster, cfg.Created = m.cluster.ID, m.clusterCreated()
		err = discovery.Announce(ctx, cfg)
	}
	if err != nil && ctx.Err() == nil {
		m.log.Warn("cannot announce this gateway on the LAN; further gateways need --join", "err", err)
	}
}

// sameKeys reports whether two sets of keys are equal.
func sameKeys(a, b [][32]byte) bool {
	set := func(keys [][32]byte) map[[32]byte]bool {
		all := map[[32]byte]bool{}
		for _, k := range keys {
			all[k] = true
		}
		return all
	}
	return maps.Equal(set(a), set(b))
}
