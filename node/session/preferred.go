package session

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/loop"
)

// If a device prefers another gateway, its owner transfers it there as in a drain. Successors ignore preferences, so gateways
// need not agree on them.
const (
	// stableAfter is how long a preferred gateway must have continuously accepted devices before any return to it. A transfer
	// breaks connections, so devices must not follow a flapping gateway.
	stableAfter = 30 * time.Second
	// returnAgain is the delay before a device is transferred again to a gateway at which it did not stay.
	returnAgain = 10 * time.Minute
)

// misplaced holds the devices that this gateway serves although they prefer other gateways.
type misplaced struct {
	wakeup chan struct{} // capacity 1
	keys   sync.Map      // cluster.Key

	given map[returnAttempt]time.Time // time of each attempt; only drainLoop uses it
}

// returnAttempt identifies the transfer of a device to a preferred gateway, within one period in which that gateway continuously
// accepted devices.
type returnAttempt struct {
	device cluster.Key
	to     cluster.GatewayID
	since  time.Time
}

// returnTarget is a gateway to which misplaced devices may be transferred.
type returnTarget struct {
	successor
	since time.Time // since when it accepts devices
	room  int       // how many devices this gateway may send it in this round
}

// checkPreferred marks one of this gateway's devices as misplaced if it prefers other gateways. It does not take m.mu.
func (m *Manager) checkPreferred(k cluster.Key) {
	if in := m.policies.preferred(k); in != nil && !in(m.self) {
		m.misplaced.keys.Store(k, nil)
		loop.Wake(m.misplaced.wakeup)
	}
}

// returnTargets returns the active gateways that are stable and have room. All other gateways may fill that room concurrently,
// so this gateway uses only a share.
func (m *Manager) returnTargets() (all []*returnTarget) {
	linked := m.linkedSuccessors()
	for _, s := range linked {
		r, _ := m.peers.report(s.Node)
		since, room := m.peers.takesSince(s.Node), r.Capacity-r.Sessions
		if !s.Standby && !s.Full && room > 0 && !since.IsZero() && time.Since(since) >= stableAfter {
			all = append(all, &returnTarget{s, since, min(max(room/len(linked), 1), spreadBatch)})
		}
	}
	return all
}

// returnMisplaced transfers devices to the gateways that they prefer, and reports whether any must be checked again later.
func (m *Manager) returnMisplaced(ctx context.Context) (left bool) {
	maps.DeleteFunc(m.misplaced.given, func(_ returnAttempt, at time.Time) bool { return time.Since(at) >= returnAgain })
	returnTargets, chosen := m.returnTargets(), map[*returnTarget][]cluster.Key{}
	for key := range m.misplaced.keys.Range {
		k := key.(cluster.Key)
		m.mu.Lock() // onConfirmed must not add k between the check and the deletion
		in, is, kept := m.policies.preferred(k), m.ownershipOf(k), m.mustKeep(k)
		if in == nil || in(m.self) || is == none {
			m.misplaced.keys.Delete(k)
			m.mu.Unlock()
			continue
		}
		m.mu.Unlock()
		if left = true; is != active || kept {
			continue
		}
		if to := m.returnTargetFor(k, in, returnTargets); to != nil {
			chosen[to], to.room = append(chosen[to], k), to.room-1
		}
	}
	m.conditions.set(returning, true)
	defer m.conditions.set(returning, false)
	for to, devices := range chosen {
		m.log.Info("moving devices to a gateway that they prefer", "to", to.Node, "devices", len(devices))
		m.drainLingering(ctx, devices, []successor{to.successor})
		for _, k := range slices.DeleteFunc(devices, m.isActive) {
			m.misplaced.given[returnAttempt{k, to.Node, to.since}] = time.Now()
		}
	}
	return left
}

// returnTargetFor returns the preferred target to which a device should be transferred, or nil.
func (m *Manager) returnTargetFor(k cluster.Key, preferred placement.Group, returnTargets []*returnTarget) *returnTarget {
	row, _ := m.table.Own(k)
	var candidates []successor
	for _, h := range returnTargets {
		_, given := m.misplaced.given[returnAttempt{k, h.Node, h.since}]
		if preferred(h.Node) && h.room > 0 && !given && (m.proxiesWell(h.Node) || m.reaches(row)(h.Node)) {
			candidates = append(candidates, h.successor)
		}
	}
	if len(candidates) == 0 {
		return nil
	}
	to := m.successorOf(k, candidates)
	if i := slices.IndexFunc(returnTargets, func(h *returnTarget) bool { return h.successor == to }); i >= 0 {
		return returnTargets[i]
	}
	return nil
}
