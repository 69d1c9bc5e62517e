package membership

import (
	"cmp"
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/idle"
)

// An ephemeral gateway that is killed cannot leave its cluster, so the other gateways remove it. They cannot tell a dead
// gateway from a network split, and both sides of a split must not remove each other: the larger side does it.
const (
	ephemeralTimeout = 10 * time.Minute
	// ephemeralLongTimeout applies at a permanent gateway on the smaller side, as after most of a pool was killed at once.
	ephemeralLongTimeout = 24 * time.Hour
	ephemeralCheck       = time.Minute
	// lostTogether is the longest time between two absences that count as one event.
	lostTogether = 2 * ephemeralCheck
)

// absences has the time since which each member is not alive.
type absences map[cluster.Node]time.Time

// overdue reports whether the ephemeral member n is to be removed by a gateway that sees so many gateways alive, itself
// included, and is permanent or not.
func (all absences) overdue(n cluster.Node, alive int, permanent bool, now time.Time) bool {
	since, absent := all[n]
	lost := 0
	for _, other := range all {
		if other.Sub(since).Abs() <= lostTogether {
			lost++
		}
	}
	switch {
	case !absent:
		return false
	case alive > lost, alive == lost && permanent:
		return now.Sub(since) >= ephemeralTimeout
	}
	return permanent && now.Sub(since) >= ephemeralLongTimeout
}

// update returns the absences among members now.
func (all absences) update(members []cluster.Node, alive map[cluster.Node]bool, peers []mesh.Member, now time.Time) absences {
	next := absences{}
	for _, n := range members {
		if !alive[n] {
			next[n] = cmp.Or(all[n], now)
		}
	}
	for _, p := range peers { // a member may have been back between two checks
		if since, absent := next[cluster.Node(p.ID)]; absent && p.Since.After(since) {
			next[cluster.Node(p.ID)] = p.Since
		}
	}
	return next
}

// removeEphemeral removes the ephemeral gateways that have left or are overdue, until ctx ends.
func (m *Manager) removeEphemeral(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "ephemeral timeout"})
	for absent := (absences{}); ; {
		select {
		case <-ctx.Done():
			return nil
		case <-idle.After(ephemeralCheck):
		}
		gateways, err1 := m.store.Gateways()
		members, err2 := m.Members()
		if err := cmp.Or(err1, err2); err != nil {
			m.log.Error("read gateways", "err", err)
			continue
		}
		alive, now := m.Alive(), time.Now()
		absent = absent.update(members, alive, m.mesh.Members(), now)
		for _, g := range gateways {
			if !g.Ephemeral || alive[g.Node] || m.Silenced() || m.store.Refusal() != nil {
				continue
			}
			left, _ := m.store.Departed(g.Node) // the next check asks again
			if !left && !absent.overdue(g.Node, len(alive), !m.cfg.Ephemeral, now) {
				continue
			}
			if err := m.store.RemoveGateway(ctx, g.Node); err == nil {
				m.log.Info("ephemeral gateway removed", "gateway", g.Name, "id", g.Node)
			} else if ctx.Err() == nil {
				m.log.Warn("ephemeral gateway not removed", "gateway", g.Name, "err", err)
			}
		}
	}
}
