package membership

import (
	"cmp"
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
)

// An ephemeral gateway that is killed cannot leave its cluster, so the other gateways remove it. An unreachable gateway may
// still be running on the other side of a network partition, and its removal would discard the changes that it has acknowledged.
// So a removal needs a majority, which at most one side of a partition can have. A refused connection proves nothing: a firewall
// may have rejected it, or the gateway may have restarted since.
const (
	ephemeralTimeout = 10 * time.Minute
	ephemeralCheck   = time.Minute
)

// overdue reports whether the gateway self should remove the ephemeral member n.
func overdue(n, self cluster.GatewayID, members []cluster.Admission, peers []mesh.Member, now time.Time) bool {
	byNode := map[cluster.GatewayID]mesh.Member{self: {Status: mesh.Alive}}
	for _, p := range peers {
		byNode[cluster.GatewayID(p.ID)] = p
	}
	absent := byNode[n]
	// If n was never linked since this gateway started, it is unknown when its absence began.
	if absent.Key == nil || absent.Status == mesh.Alive || now.Sub(absent.Since) < ephemeralTimeout {
		return false
	}
	alive, silent := 0, 0
	for _, a := range members {
		p, known := byNode[cluster.NodeOf(a.Key)]
		switch {
		case !known || p.Status != mesh.Alive:
			silent++
		case a.At.Add(maxClockSkew).Before(absent.Since): // the other side of a partition does not know later members
			alive++
		}
	}
	return alive > silent
}

// removeEphemeral removes the ephemeral gateways that have left or are overdue, until ctx ends.
func (m *Manager) removeEphemeral(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "ephemeral timeout"})
	for loop.Sleep(ctx, loop.Until(ephemeralCheck)) == nil {
		gateways, err1 := m.store.Gateways()
		members, err2 := m.store.Admissions()
		if err := cmp.Or(err1, err2); err != nil {
			m.log.Error("read gateways", "err", err)
			continue
		}
		alive, peers := m.Alive(), m.mesh.Members()
		for _, g := range gateways {
			if !g.Ephemeral || alive[g.Node] || m.Silenced() || m.store.Refusal() != nil {
				continue
			}
			left, _ := m.store.Departed(g.Node) // the next check retries
			if !left && !overdue(g.Node, m.self, members, peers, time.Now()) {
				continue
			}
			if err := m.store.RemoveGateway(ctx, g.Node); err == nil {
				m.log.Info("ephemeral gateway removed", "gateway", g.Name, "id", g.Node)
			} else if ctx.Err() == nil {
				m.log.Warn("ephemeral gateway not removed", "gateway", g.Name, "err", err)
			}
		}
	}
	return nil
}
