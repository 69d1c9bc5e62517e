package replication

import (
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
)

// alertKind identifies a problem with another gateway's replica.
type alertKind string

const (
	alertLag        alertKind = "lag"        // the peer has been behind for too long
	alertRevocation alertKind = "revocation" // the peer lacks a change that revokes a permission
	alertPush       alertKind = "push"       // exchanges with the peer fail
	alertDivergence alertKind = "divergence" // the peer has the same changes but different data
)

// alert is a replication problem to report to an administrator. It stays listed for alertRetention after it is resolved.
type alert struct {
	kind     alertKind
	peer     cluster.GatewayID
	text     string
	since    time.Time
	resolved time.Time // zero while the alert is active
}

const (
	maxAlerts      = 256
	alertRetention = 24 * time.Hour // after it was resolved
)

// alertLog holds the alerts since this process started, oldest first.
type alertLog struct {
	mu   sync.Mutex // guards list
	list []alert
}

// set raises or resolves an alert. ok is false if the alert was already in that state.
func (l *alertLog) set(kind alertKind, peer cluster.GatewayID, active bool, text string, now time.Time) (changed alert, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := slices.IndexFunc(l.list, func(a alert) bool { return a.kind == kind && a.peer == peer && a.resolved.IsZero() })
	switch {
	case active && i >= 0:
		l.list[i].text = text
		return alert{}, false
	case active:
		l.list = slices.DeleteFunc(l.list, func(a alert) bool {
			return !a.resolved.IsZero() && (len(l.list) >= maxAlerts || now.Sub(a.resolved) > alertRetention)
		})
		changed = alert{kind: kind, peer: peer, text: text, since: now}
		if len(l.list) < maxAlerts {
			l.list = append(l.list, changed)
		}
		return changed, true
	case i >= 0:
		l.list[i].resolved = now
		return l.list[i], true
	}
	return alert{}, false
}

// recent returns the alerts that are active or were resolved within the last day.
func (l *alertLog) recent(now time.Time) []alert {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.list), func(a alert) bool {
		return !a.resolved.IsZero() && now.Sub(a.resolved) > alertRetention
	})
}
