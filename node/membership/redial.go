package membership

import (
	"context"
	"net"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
)

// Bounds of the exponential backoff of redialMembers.
const (
	redialMin = 2 * time.Second
	redialMax = 16 * time.Second
)

// redialMembers dials members that have no direct link at addresses that the mesh does not know, until ctx ends.
func (m *Manager) redialMembers(ctx context.Context) error {
	for pause := redialMin; loop.Sleep(ctx, pause) == nil; {
		if missing := m.withoutDirectLink(); len(missing) > 0 {
			m.dialJoinAddresses(ctx)
			m.dialPublicAddresses(ctx, missing)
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
func (m *Manager) withoutDirectLink() []cluster.GatewayID {
	members, err := m.Members()
	if err != nil {
		m.log.Error("read admissions", "err", err)
	}
	peers := m.mesh.Members()
	return slices.DeleteFunc(members, func(n cluster.GatewayID) bool {
		return n == m.self || slices.ContainsFunc(peers, func(p mesh.Member) bool {
			return cluster.GatewayID(p.ID) == n && p.Linked && p.Relay == mesh.GatewayID{}
		})
	})
}

// dialJoinAddresses resolves --join again: after a restart of all gateways only DNS may know their new addresses.
func (m *Manager) dialJoinAddresses(ctx context.Context) {
	if m.cfg.Join != "" {
		addrs, _ := m.resolveList(ctx, m.cfg.Join) // a name may have been deleted with its gateway
		m.mesh.Connect(addrs)
	}
}

// dialPublicAddresses dials each member's mesh port at the host of its --public. Behind 1:1 NAT, as in clouds, a gateway knows
// only its private address, and is reachable only at that host.
func (m *Manager) dialPublicAddresses(ctx context.Context, members []cluster.GatewayID) {
	var lookups errgroup.Group
	lookups.SetLimit(maxResolved)
	for _, n := range members {
		g, err := m.store.Gateway(n)
		host, _, malformed := net.SplitHostPort(g.Public)
		if err != nil || malformed != nil || len(g.Mesh) == 0 {
			continue // its entry has not arrived yet
		}
		lookups.Go(func() error {
			target := net.JoinHostPort(host, strconv.Itoa(int(g.Mesh[0].Port())))
			addrs, _ := resolveWith(ctx, m.cfg.Resolve, target, maxResolved) // doctor reports names that do not resolve
			for _, a := range addrs {
				if a.Addr().IsGlobalUnicast() && !slices.Contains(g.Mesh, a) {
					m.mesh.SeenAt(mesh.GatewayID(n), a)
				}
			}
			return nil
		})
	}
	_ = lookups.Wait()
}
