package session

import (
	"cmp"
	"sync"

	"gatemesh/node/api"
)

// announcements holds the state behind the ready and unready events.
type announcements struct {
	mu   sync.Mutex           // guards the fields below, and orders the events
	why  map[Condition]string // see SetFault
	last string               // last result of unready
}

// Results of unready for which announce publishes no event.
const (
	whileStarting = "starting"
	whileDrained  = "drained"
)

// SetFault sets the condition c if why is not empty, and clears it otherwise. why appears in events, and may contain details
// that the public NotReady must not reveal.
func (m *Manager) SetFault(c Condition, why string) (changed bool) {
	a := &m.announcements
	a.mu.Lock()
	if a.why[c] == "" || why == "" { // keep the first cause
		a.why[c] = why
	}
	a.mu.Unlock()
	return m.Set(c, why != "")
}

// announce publishes an event when this gateway stops accepting devices, when the reason changes, or when it accepts them again.
func (m *Manager) announce() {
	a := &m.announcements
	a.mu.Lock()
	defer a.mu.Unlock()
	reason, cause := m.unready()
	was := a.last
	if reason == was || m.Has(Stopping) {
		return
	}
	a.last = reason
	e := api.Event{Kind: api.EventReady, GatewayID: m.self.String()}
	switch {
	case reason == whileStarting || reason == whileDrained:
		return
	case reason != "":
		e.Kind, e.Text = api.EventUnready, cmp.Or(a.why[cause], reason)
	case was == whileStarting:
		e.Text = "it has started"
	default:
		e.Text = "it takes devices again (before: " + was + ")"
	}
	m.cfg.Publish(e)
}

// unready returns why this gateway accepts no devices, or "" if it accepts them. cause is set if the reason is a fault.
func (m *Manager) unready() (reason string, cause Condition) {
	switch reason, cause = m.fault(); {
	case m.cfg.Silenced():
		return silencedReason, 0
	case m.Has(Starting):
		return whileStarting, 0
	case reason == "" && m.Has(Draining):
		return whileDrained, 0
	}
	return reason, cause
}
