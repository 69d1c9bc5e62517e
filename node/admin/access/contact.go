package access

import (
	"bytes"
	"sync"
	"time"

	"gatemesh/cluster"
)

// contactLimit is how long a gateway goes on believing logins that a member out of reach may have ended. Later logins are
// good: that member does not know them, or else is heard through a third one.
const contactLimit = 10 * time.Minute

// contacts knows which members this gateway does not hear.
type contacts struct {
	mu      sync.Mutex // guards the fields below
	heard   map[cluster.GatewayID]bool
	unheard map[cluster.GatewayID]time.Time // since when; has every other member, also those that are heard
}

// OnContact is told when this gateway has caught up with another one, and when it has lost it.
func (m *Manager) OnContact(n cluster.GatewayID, heard bool) {
	c := &m.contacts
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, member := c.unheard[n]; member && c.heard[n] {
		c.unheard[n] = m.cfg.Now()
	}
	c.heard[n] = heard
}

// followMembers counts a new member as unheard from now on, and forgets those that have gone.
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

// lostAfter reports whether a member was lost after a login was made, and at least contactLimit ago.
func (c *contacts) lostAfter(made, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for n, since := range c.unheard {
		if !c.heard[n] && made.Before(since) && now.Sub(since) >= contactLimit {
			return true
		}
	}
	return false
}

// hearsMajority reports whether self and the members that it hears are more than half of all. Of two equal halves, the one
// with the lowest ID counts as the majority, so at most one side of a split has it.
func (c *contacts) hearsMajority(self cluster.GatewayID) bool {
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
