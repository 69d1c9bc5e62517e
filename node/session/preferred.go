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

// A device that is served elsewhere than it prefers is transferred there by its owner, as in a drain. Successors take no
// notice of preferences, so gateways need not agree on them.
const (
	// stableAfter is for how long a preferred gateway must have taken devices without a break: a move ends connections, so
	// devices do not follow one that comes and goes.
	stableAfter = 30 * time.Second
	// returnAgain is the pause before a device is given again to a gateway at which it did not stay.
	returnAgain = 10 * time.Minute
)

// guests are the devices that this gateway serves although they prefer others.
type guests struct {
	wakeup chan struct{} // capacity 1
	keys   sync.Map      // cluster.Key

	given map[gift]time.Time // when; only drainLoop uses it
}

// gift is the transfer of a device to a gateway, during one unbroken time in which that took devices.
type gift struct {
	device cluster.Key
	to     cluster.GatewayID
	since  time.Time
}

// haven is a gateway to which devices may return.
type haven struct {
	successor
	since time.Time // it takes devices
	room  int       // for this gateway's devices in this round
}

// checkPreferred notes a device of this gateway that prefers others. It does not take m.mu.
func (m *Manager) checkPreferred(k cluster.Key) {
	if in := m.policies.preferred(k); in != nil && !in(m.self) {
		m.guests.keys.Store(k, nil)
		loop.Wake(m.guests.wakeup)
	}
}

// havens returns the active gateways that are stable and have room. All others may fill that at once, so each takes a part.
func (m *Manager) havens() (all []*haven) {
	linked := m.linkedSuccessors()
	for _, s := range linked {
		r, _ := m.peers.report(s.Node)
		since, room := m.peers.takesSince(s.Node), r.Capacity-r.Sessions
		if !s.Standby && !s.Full && room > 0 && !since.IsZero() && time.Since(since) >= stableAfter {
			all = append(all, &haven{s, since, min(max(room/len(linked), 1), spreadBatch)})
		}
	}
	return all
}

// returnGuests transfers devices to gateways that they prefer, and reports whether any are left to look at again.
func (m *Manager) returnGuests(ctx context.Context) (left bool) {
	maps.DeleteFunc(m.guests.given, func(_ gift, at time.Time) bool { return time.Since(at) >= returnAgain })
	havens, chosen := m.havens(), map[*haven][]cluster.Key{}
	for key := range m.guests.keys.Range {
		k := key.(cluster.Key)
		m.mu.Lock() // onConfirmed must not add it between the look and the deletion
		in, is, kept := m.policies.preferred(k), m.ownershipOf(k), m.mustKeep(k)
		if in == nil || in(m.self) || is == none {
			m.guests.keys.Delete(k)
			m.mu.Unlock()
			continue
		}
		m.mu.Unlock()
		if left = true; is != active || kept {
			continue
		}
		if to := m.havenFor(k, in, havens); to != nil {
			chosen[to], to.room = append(chosen[to], k), to.room-1
		}
	}
	m.conditions.set(returning, true)
	defer m.conditions.set(returning, false)
	for to, devices := range chosen {
		m.log.Info("moving devices to a gateway that they prefer", "to", to.Node, "devices", len(devices))
		m.drainLingering(ctx, devices, []successor{to.successor})
		for _, k := range slices.DeleteFunc(devices, m.isActive) {
			m.guests.given[gift{k, to.Node, to.since}] = time.Now()
		}
	}
	return left
}

// havenFor returns which of the preferred havens gets a device; nil: none.
func (m *Manager) havenFor(k cluster.Key, preferred placement.Group, havens []*haven) *haven {
	row, _ := m.table.Own(k)
	var candidates []successor
	for _, h := range havens {
		_, given := m.guests.given[gift{k, h.Node, h.since}]
		if preferred(h.Node) && h.room > 0 && !given && (m.proxiesWell(h.Node) || m.reaches(row)(h.Node)) {
			candidates = append(candidates, h.successor)
		}
	}
	if len(candidates) == 0 {
		return nil
	}
	to := m.successorOf(k, candidates)
	if i := slices.IndexFunc(havens, func(h *haven) bool { return h.successor == to }); i >= 0 {
		return havens[i]
	}
	return nil
}
