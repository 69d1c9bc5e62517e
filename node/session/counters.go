package session

import (
	"maps"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// GapBounds are the upper bounds of [Counters.Gaps]. A failover with copied keys takes 0.6 s, a lost handshake 5 s more.
var GapBounds = [...]time.Duration{
	100 * time.Millisecond, 250 * time.Millisecond, 500 * time.Millisecond, 650 * time.Millisecond, 800 * time.Millisecond,
	time.Second, 1500 * time.Millisecond, 2 * time.Second, 3 * time.Second, 6 * time.Second, 16 * time.Second, 30 * time.Second,
}

// Counters are what this gateway has done since New. None of them goes down.
type Counters struct {
	AnsweredHere uint64 // initiations that steering left with this gateway
	PassedOn     uint64 // initiations that it passed to another one
	NotPassedOn  uint64 // initiations that were for another one, and were answered here because the mesh refused them
	Returned     uint64 // of PassedOn, those that the other gateway could not answer

	Losses    map[cluster.GatewayID]uint64 // how often another gateway went down
	Failovers uint64                       // losses after which this gateway came to serve devices
	Taken     map[string]uint64            // devices that it took over and served, by the Cause of an api.Move
	Abandoned uint64                       // devices that it gave up taking over

	// Gaps counts the devices of failovers whose gap, from the last heartbeat of their gateway until this one served them,
	// was at most the bound of the same index. GapCount includes those above all bounds.
	Gaps     [len(GapBounds)]uint64
	GapCount uint64
	GapSum   time.Duration
}

// counters are Counters while they change.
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

func (c *counters) lost(gateway cluster.GatewayID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Losses[gateway]++
}

// served counts a device of an arrival. The moveLog's lock is held.
func (c *counters) served(a *Arrival) {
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

// Counters returns a copy that belongs to the caller.
func (m *Manager) Counters() Counters {
	c := m.count
	c.mu.Lock()
	defer c.mu.Unlock()
	out := c.Counters
	out.Losses, out.Taken = maps.Clone(c.Losses), maps.Clone(c.Taken)
	return out
}
