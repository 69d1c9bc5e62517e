package access

import (
	"bytes"
	"sync"
	"time"

	"gatemesh/cluster"
)

// contactLimit is how long a gateway keeps accepting logins that an unreachable member may have revoked. Logins created after
// contact was lost stay valid: that member either does not know them, or replicates through a third gateway.
const contactLimit = 10 * time.Minute

// contacts tracks which members are unreachable from this gateway.
type contacts struct {
	mu      sync.Mutex // guards the fields below
	heard   map[cluster.GatewayID]bool
	unheard map[cluster.GatewayID]time.Time // when contact was lost; has all other members, even reachable ones
}

// OnContact is called when this gateway has caught up with gateway n (heard is true), and when n becomes unreachable.
func (m *Manager) OnContact(n cluster.GatewayID, heard bool) {
	c := &m.contacts
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, member := c.unheard[n]; member && c.heard[n] {
		c.unheard[n] = m.cfg.Now()
	}
	c.heard[n] = heard
}

// followMembers updates the member list. A new member counts as unreachable from now on; former members are dropped.
func (m *Manager) followMembers() {
	all, err := m.store.Admissions()
	if err != nil {
		m.cfg.Log.Error("read admissions", "err", err)
		return
	}
	c := &m.contacts
	c.mu.Lock()
	defer c.mu.Unlock()
	unheard := map[cluster.GatewayID]time.Time{}
	for _, a := range all {
		n := cluster.NodeOf(a.Key)
		if since, known := c.unheard[n]; known {
			unheard[n] = since
		} else if n != m.cfg.Self {
			unheard[n] = m.cfg.Now()
		}
	}
	c.unheard = unheard
}

// unreachableAfter reports whether a member became unreachable after a login was created, and at least contactLimit ago.
func (c *contacts) unreachableAfter(made, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for n, since := range c.unheard {
		if !c.heard[n] && made.Before(since) && now.Sub(since) >= contactLimit {
			return true
		}
	}
	return false
}

// reachesMajority reports whether self and its reachable members are more than half of the cluster. On a tie, the half with the
// lowest ID counts as the majority, so at most one side of a partition has it.
func (c *contacts) reachesMajority(self cluster.GatewayID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	heard, lowest := 1, self
	for n := range c.unheard {
		if c.heard[n] {
			heard++
		}
		if bytes.Compare(n[:], lowest[:]) < 0 {
			lowest = n
		}
	}
	all := len(c.unheard) + 1
	return 2*heard > all || 2*heard == all && (lowest == self || c.heard[lowest])
}
