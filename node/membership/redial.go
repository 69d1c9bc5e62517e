package membership

import (
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
)

// Pauses of redialMembers, which double.
const (
	redialMin = 2 * time.Second
	redialMax = 16 * time.Second
)

// redialMembers looks for members without a direct link at addresses that the mesh does not know, until ctx ends.
func (m *Manager) redialMembers(ctx context.Context) error {
	for pause := redialMin; sleep(ctx, pause) == nil; {
		if missing := m.withoutDirectLink(); len(missing) > 0 {
			m.dialJoinAddresses(ctx)
			pause = min(2*pause, redialMax)
			continue
		}
		select {
		case <-ctx.Done():
		case <-m.linksChanged:
			pause = redialMin
		}
	}
	return nil
}

// withoutDirectLink returns the other members that are reached through a relay, or not at all.
func (m *Manager) withoutDirectLink() []cluster.Node {
	members, err := m.Members()
	if err != nil {
		m.log.Error("read admissions", "err", err)
	}
	peers := m.mesh.Members()
	return slices.DeleteFunc(members, func(n cluster.Node) bool {
		return n == m.self || slices.ContainsFunc(peers, func(p mesh.Member) bool {
			return cluster.Node(p.ID) == n && p.Linked && p.Relay == mesh.ID{}
		})
	})
}

// dialJoinAddresses resolves --join again: after a restart of all gateways only DNS may know their new addresses.
func (m *Manager) dialJoinAddresses(ctx context.Context) {
	if m.cfg.Join != "" {
		addrs, _ := m.resolveList(ctx, m.cfg.Join) // a name may be gone with its gateway
		m.mesh.Connect(addrs)
	}
}
