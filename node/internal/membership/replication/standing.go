package replication

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/disk"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

// Standing says whether this gateway's replica is current enough to serve devices.
type Standing int

const (
	// Current means that the gateway serves devices.
	Current Standing = iota
	// Unsaved means that the gateway's disk hangs or has failed, and lacks changes that a working member has. The
	// changes are in effect, from memory. The gateway hands its devices over.
	Unsaved
	// Outdated means that the store has refused changes, which may include revocations. The gateway hands its devices
	// over, and denies all flows.
	Outdated
)

// kindCommit is the call that makes the receiver show that its disk works. An idle gateway cannot know that.
const kindCommit mesh.Method[struct{}, struct{}] = "commit"

const (
	standingInterval = 500 * time.Millisecond // time between two decisions while the disk does not work
	maxAsked         = 3                      // number of members that are asked to commit at a time
	// time between two checks whether a disk that has failed works again; each success restarts the gateway
	recoveryInterval = time.Minute
)

// storeState is what the standing depends on at this gateway.
type storeState struct {
	full     bool // the disk works, but has no room
	faulty   bool // the disk hangs or has failed
	damaged  bool // the store never catches up, and can only be replaced
	unsaved  bool // changes of other gateways are only in memory
	outdated bool // changes of other gateways were refused
}

// nextStanding returns the standing that follows was. Unless its disk is full, a gateway steps back only for a member
// that has shown that its own disk works, so a lone gateway, or all gateways on one storage system, go on serving.
// hasRelief says that the result of relief is not empty. commits, which takes time, asks those members for proof.
func nextStanding(was Standing, s storeState, hasRelief bool, commits func() bool) Standing {
	behind := s.outdated || (s.unsaved && (s.faulty || s.damaged))
	switch {
	case s.outdated && (s.full || (was == Outdated && !s.damaged)):
		return Outdated
	case !behind || !hasRelief:
		return Current
	case was == Current && !commits():
		return Current
	case s.outdated:
		return Outdated
	}
	return Unsaved
}

// relief returns the members that could take over if this gateway steps back. writers are the members that report no
// problem with their disks.
//
// A writer counts only if it can serve this gateway's devices, unless the store is outdated: any writer may have
// made a revocation that is missing here.
func relief(s storeState, writers []peers.Gateway, reachable func(gateway.ID) bool) (members []gateway.ID) {
	for _, g := range writers {
		if s.outdated || (g.Report.Serving && reachable(g.ID)) {
			members = append(members, g.ID)
		}
	}
	return members
}

// followStanding calls Config.StandingChanged when the standing changes.
func (m *Monitor) followStanding(ctx context.Context) {
	store := m.cfg.Store
	health := m.cfg.Store.DiskHealth()
	for standing := Current; ; {
		faulty := health.Faulty()
		var again <-chan time.Time
		if standing != Current || store.Outdated() || health.Fault() != nil {
			faulty = nil
			again = time.After(standingInterval)
		}
		select {
		case <-ctx.Done():
			return
		case <-store.OutdatedChanged():
		case <-faulty:
		case <-again:
		}
		if store.Outdated() && !store.Room().ReadOnly {
			m.catchUp(ctx)
		}
		_, full := errors.AsType[*disk.ReadOnlyError](store.DiskRefusal())
		state := storeState{
			full:     full,
			faulty:   health.Fault() != nil,
			damaged:  store.Damage() != nil,
			unsaved:  store.HasUnsavedChanges(),
			outdated: store.Outdated(),
		}
		if standing == Unsaved && state.unsaved && !store.Room().ReadOnly {
			continue // the disk has answered, but has yet to show that it can save the changes
		}
		members := relief(state, m.writers(), m.cfg.Reachable)
		next := nextStanding(standing, state, len(members) > 0, func() bool { return m.anyCommits(ctx, members) })
		if next != standing {
			standing = next
			m.cfg.StandingChanged(standing)
		}
	}
}

// catchUp fetches the changes that the store has refused.
func (m *Monitor) catchUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, lagLimit)
	defer cancel()
	_ = m.cfg.Mesh.Resync(ctx) // a silent peer must not keep this gateway out of service
	m.cfg.Store.CaughtUp()
}

// writers returns the linked members that accept changes, by their last reports.
func (m *Monitor) writers() []peers.Gateway {
	return m.cfg.Peers.View().Where(func(g peers.Gateway) bool {
		return g.Linked() && g.HasReport() && !g.Report.Stopping && !g.Report.ReadOnly
	})
}

// anyCommits asks a few of the members, chosen at random, to make a commit, and reports whether a member has done so.
func (m *Monitor) anyCommits(ctx context.Context, members []gateway.ID) bool {
	ctx, cancel := context.WithTimeout(ctx, disk.StallLimit)
	defer cancel()
	var committed atomic.Bool
	var g errgroup.Group
	for _, i := range rand.Perm(len(members))[:min(len(members), maxAsked)] {
		g.Go(func() error {
			if _, err := kindCommit.Call(ctx, m.cfg.Mesh, members[i], struct{}{}); err == nil {
				committed.Store(true)
				cancel()
			}
			return nil
		})
	}
	_ = g.Wait() // never fails
	return committed.Load()
}

func (m *Monitor) onCommit(ctx context.Context, _ gateway.ID, _ struct{}) (struct{}, error) {
	return struct{}{}, m.cfg.Store.ProbeCommit(ctx)
}

// awaitRecovery calls Config.Restart when a disk that has failed works again, because only a new start can use the
// disk. That start may fail, so it requires a member that can serve the devices instead.
func (m *Monitor) awaitRecovery(ctx context.Context) {
	health := m.cfg.Store.DiskHealth()
	for loop.Wait(ctx, health.Faulty(), nil) && loop.Sleep(ctx, recoveryInterval) == nil {
		if f := health.Fault(); f == nil || f.Hangs() {
			continue
		}
		members := relief(storeState{outdated: m.cfg.Store.Outdated()}, m.writers(), m.cfg.Reachable)
		if health.Works() && m.anyCommits(ctx, members) {
			m.cfg.Log.Warn("disk works again; restarting to reopen the store")
			m.cfg.Restart()
			return
		}
	}
}
