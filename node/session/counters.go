package session

import (
	"maps"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// GapBounds are the upper bounds of the buckets of [Counters.Gaps]. A failover with copied keys takes 0.6 s; a lost handshake
// adds 5 s.
var GapBounds = [...]time.Duration{
	100 * time.Millisecond, 250 * time.Millisecond, 500 * time.Millisecond, 650 * time.Millisecond, 800 * time.Millisecond,
	time.Second, 1500 * time.Millisecond, 2 * time.Second, 3 * time.Second, 6 * time.Second, 16 * time.Second, 30 * time.Second,
}

// Counters holds this gateway's event counts since New. They never decrease.
type Counters struct {
	AnsweredHere uint64 // initiations that steering assigned to this gateway
	PassedOn     uint64 // initiations forwarded to another gateway
	NotPassedOn  uint64 // initiations answered here because forwarding them failed
	Returned     uint64 // forwarded initiations that the other gateway could not answer

	Losses    map[cluster.GatewayID]uint64 // how often each other gateway went down
	Failovers uint64                       // gateway failures after which this gateway took over devices
	Taken     map[string]uint64            // devices taken over and served, by api.Move.Cause
	Abandoned uint64                       // devices whose takeover was abandoned

	// Gaps is a cumulative histogram, with the buckets GapBounds, of each device's failover time: from the last heartbeat of the
	// failed gateway until this gateway served the device. GapCount and GapSum also include times above all bounds.
	Gaps     [len(GapBounds)]uint64
	GapCount uint64
	GapSum   time.Duration
}

// counters is Counters with a lock.
type counters struct {
	mu sync.Mutex // guards the field below; no other lock is taken while it is held
	Counters
}

func newCounters() *counters {
	return &counters{Counters: Counters{Losses: map[cluster.GatewayID]uint64{}, Taken: map[string]uint64{}}}
}

// add increments one of c's own fields.
func (c *counters) add(field *uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	*field++
}

func (c *counters) gatewayDown(gateway cluster.GatewayID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Losses[gateway]++
}

// served counts one device of a migration. The migrationLog's lock is held.
func (c *counters) served(a *Migration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.Taken[a.Cause]++; a.Cause == api.MoveFailover && !a.tallied {
		c.Failovers++
	}
	if a.tallied = true; a.heard.IsZero() {
		return
	}
	gap := time.Since(a.heard)
	c.GapCount, c.GapSum = c.GapCount+1, c.GapSum+gap
	for i, bound := range GapBounds {
		if gap <= bound {
			c.Gaps[i]++
		}
	}
}

// Counters returns a snapshot of the counters.
func (m *Manager) Counters() Counters {
	c := m.count
	c.mu.Lock()
	defer c.mu.Unlock()
	out := c.Counters
	out.Losses, out.Taken = maps.Clone(c.Losses), maps.Clone(c.Taken)
	return out
}
