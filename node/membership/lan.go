package membership

import (
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
)

const (
	lanScan   = 750 * time.Millisecond // long enough for two queries
	mergeWait = 10 * time.Second       // wait after the start for other members to replicate recently added devices
)

// scanPause returns the pause between two LAN scans. since is the time since the start, a change of the host's addresses or the
// loss of a member. Every gateway answers every scan, so scans are frequent only while they are likely to help.
func scanPause(searching bool, since time.Duration) time.Duration {
	switch {
	case searching && since < 10*time.Second:
		return 250 * time.Millisecond
	case searching && since < 10*time.Minute, since < 10*time.Second:
		return 2 * time.Second
	}
	return time.Minute
}

// watchLAN scans the LAN for members whose address has changed, and for duplicate clusters.
func (m *Manager) watchLAN(ctx context.Context) error {
	began := time.Now()
	for changed := began; ; {
		seen, err := m.ScanLAN(ctx, lanScan)
		if err != nil {
			m.log.Debug("search for gateways on the LAN failed", "err", err)
		}
		unlinked := m.unlinkedMembers()
		for _, g := range seen {
			// A recently admitted member is recognized by its cluster ID, and a member that missed a key rotation by its gateway
			// ID.
			if m.inThisCluster(g) || slices.Contains(unlinked, cluster.GatewayID(g.ID)) {
				m.mesh.SeenAt(g.ID, g.Addr)
			}
		}
		m.noteDuplicates(seen)
		alone := len(unlinked) == 0 && len(m.Alive()) == 1
		if (alone || time.Since(began) > mergeWait) && m.mergeIntoOlder(ctx) {
			return nil
		}
		// A gateway that was given a key and found no member may have searched before the network was up.
		mayMerge := m.cfg.Key != nil && m.cluster.Created && m.store.CountDevices() == 0
		searching := len(unlinked) > 0 || mayMerge || len(m.duplicates.list(time.Now())) > 0
		select {
		case <-ctx.Done():
			return nil
		case <-m.scanDue:
			changed = time.Now()
		case <-time.After(scanPause(searching, time.Since(changed))):
		}
	}
}

// ScanLAN returns the gateways of any cluster, including this gateway, that announce themselves on the LAN within d.
func (m *Manager) ScanLAN(ctx context.Context, d time.Duration) ([]discovery.Gateway, error) {
	key, err := m.ClusterKey()
	if err != nil {
		return nil, err
	}
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err != nil {
		return nil, err
	}
	return discovery.Listen(ctx, cfg, d)
}

// LAN returns Config.LAN.
func (m *Manager) LAN() discovery.LAN { return m.cfg.LAN }

func (m *Manager) inThisCluster(g discovery.Gateway) bool {
	return g.Member && g.Cluster == [8]byte(m.cluster.ID[:8])
}

// unlinkedMembers returns the other admitted gateways to which there is no link.
func (m *Manager) unlinkedMembers() []cluster.GatewayID {
	members, err := m.Members()
	if err != nil {
		m.log.Error("read admissions", "err", err)
	}
	peers := m.mesh.Members()
	return slices.DeleteFunc(members, func(n cluster.GatewayID) bool {
		return n == m.self || slices.ContainsFunc(peers, func(p mesh.Member) bool { return p.Linked && cluster.GatewayID(p.ID) == n })
	})
}
