package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
)

// Each gateway expires devices by its own wall clock. Lookup then refuses the device, and expiryLoop makes the engine
// call Lookup again. The engine then erases the device's session, standby copy and backup peer state.

const (
	clockCheck = time.Second     // polling interval, because timers do not notice a wall clock step or a host suspend
	newsDelay  = 2 * time.Second // devices that reach a stage within this time are reported together
)

// stage is how near a device is to its expiry.
type stage int

const (
	valid stage = iota
	expiring
	expired
)

// expiry is the expiry time and stage of one device.
type expiry struct {
	name    string
	enabled bool
	at      time.Time
	stage   stage // decreases only if the expiry time changes, so setting the clock back readmits no device
}

// due returns when the next stage begins.
func (e expiry) due() time.Time {
	if e.stage == valid {
		return e.at.Add(-api.ExpiryWarning)
	}
	return e.at
}

// expiryGroup summarizes devices by their count and the earliest expiry.
type expiryGroup struct {
	count int
	first expiry
}

func (g *expiryGroup) add(e expiry) {
	if g.count++; g.count == 1 || cmp.Or(e.at.Compare(g.first.at), cmp.Compare(e.name, g.first.name)) < 0 {
		g.first = e
	}
}

func (g expiryGroup) String() string {
	name, at := g.first.name, api.ExpiryText(g.first.at)
	switch {
	case g.count == 0:
		return ""
	case g.first.stage == expired && g.count == 1:
		return fmt.Sprintf("device %s has expired", name)
	case g.first.stage == expired:
		return fmt.Sprintf("%d devices have expired, starting with %s", g.count, name)
	case g.count == 1:
		return fmt.Sprintf("device %s expires at %s", name, at)
	}
	return fmt.Sprintf("%d devices expire within %.0f days, starting with %s at %s", g.count, api.ExpiryWarning.Hours()/24, name, at)
}

// expiries holds the devices that have an expiry.
type expiries struct {
	changed    *loop.Pending[cluster.Key] // devices to reread from the store
	newsWakeup chan struct{}              // capacity 1

	mu   sync.Mutex // guards the fields below
	all  map[cluster.Key]expiry
	next time.Time                // the advance method has nothing to do before this time
	soon expiryGroup              // enabled devices that are expiring
	news [expired + 1]expiryGroup // enabled devices that have reached a stage since the last report
}

func newExpiries() *expiries {
	return &expiries{
		changed: loop.NewPending[cluster.Key](), newsWakeup: make(chan struct{}, 1),
		all: map[cluster.Key]expiry{},
	}
}

// set updates a device's entry from its store record d, which is zero for a deleted device.
func (x *expiries) set(k cluster.Key, d cluster.Device) {
	x.mu.Lock()
	defer x.mu.Unlock()
	old, known := x.all[k]
	e := expiry{name: d.Name, enabled: d.Enabled, at: d.Expires}
	if e.at.Equal(old.at) {
		e.stage = old.stage
	}
	if !e.at.IsZero() && e != old {
		x.all[k], x.next = e, time.Time{}
	} else if e.at.IsZero() && known {
		delete(x.all, k)
		x.next = time.Time{}
	}
}

// advance returns the devices that have expired since the last call, and how long to wait before the next call. Expiries earlier
// than the started argument are not reported as events.
func (x *expiries) advance(now, started time.Time) (ended []cluster.Key, wait time.Duration) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if now.Before(x.next) {
		return nil, x.next.Sub(now)
	}
	x.next, x.soon = now.AddDate(100, 0, 0), expiryGroup{}
	for k, e := range x.all {
		was := e.stage
		for e.stage < expired && !now.Before(e.due()) {
			e.stage++
			x.all[k] = e
		}
		if e.stage > was && e.stage == expired {
			ended = append(ended, k)
		}
		if e.stage > was && e.enabled && e.at.After(started) {
			x.news[e.stage].add(e)
		}
		if e.stage == expiring && e.enabled {
			x.soon.add(e)
		}
		if e.stage < expired && e.due().Before(x.next) {
			x.next = e.due()
		}
	}
	loop.Wake(x.newsWakeup)
	return ended, x.next.Sub(now)
}

// any reports whether any device has an expiry.
func (x *expiries) any() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.all) > 0
}

// Expired reports whether this gateway refuses a device because of its expiry.
func (m *Manager) Expired(d cluster.Device) bool { return m.hasExpired(d.Key, d.Expires) }

func (m *Manager) hasExpired(k cluster.Key, expires time.Time) bool {
	if expires.IsZero() {
		return false
	}
	m.expiries.mu.Lock()
	e := m.expiries.all[k]
	m.expiries.mu.Unlock()
	return !m.now().Before(expires) || (e.stage == expired && e.at.Equal(expires))
}

// allowed reports whether a device may connect now.
func (m *Manager) allowed(d cluster.Device) bool { return d.Enabled && !m.Expired(d) }

// Expiring returns a one-line summary of the enabled devices that expire within [api.ExpiryWarning], or "" if there are none. It
// does not read the store.
func (m *Manager) Expiring() string {
	m.expiries.mu.Lock()
	defer m.expiries.mu.Unlock()
	return m.expiries.soon.String()
}

// expiryLoop disconnects devices when they expire. It fails if the store cannot be read.
func (m *Manager) expiryLoop(ctx context.Context) error {
	x, started := m.expiries, m.now()
	m.store.Subscribe(func(refs []cluster.Ref) { x.changed.Add(cluster.DeviceKeys(refs)...) })
	keys := m.store.DevicesWhere(func(d *cluster.DeviceRecord) bool { return !d.Expires.IsZero() })
	for ; ; keys = x.changed.Take() {
		for _, k := range keys {
			d, err := m.store.Device(k)
			if err != nil && !errors.Is(err, cluster.ErrNotFound) {
				return fmt.Errorf("read expiries: %w", err)
			}
			x.set(k, d)
		}
		ended, wait := x.advance(m.now(), started)
		if len(ended) > 0 {
			m.engine.Refresh(ended...)
			continue
		}
		var due <-chan time.Time
		if x.any() {
			due = time.After(min(wait, clockCheck))
		}
		if !loop.Wait(ctx, x.changed.C, due) {
			return nil
		}
	}
}

// expiryNewsLoop logs expiries and publishes them as events.
func (m *Manager) expiryNewsLoop(ctx context.Context) error {
	x, alarm := m.expiries, false
	for loop.Wait(ctx, x.newsWakeup, nil) {
		if loop.Sleep(ctx, newsDelay) != nil {
			return nil
		}
		x.mu.Lock()
		news, soon := x.news, x.soon
		clear(x.news[:])
		x.mu.Unlock()
		if g := news[expiring]; g.count > 0 {
			alarm = true
			m.log.Warn("devices expire soon", "count", g.count, "first", g.first.name, "at", g.first.at)
			m.cfg.Publish(api.Event{Kind: api.EventAlert, Text: g.String()})
		}
		if g := news[expired]; g.count > 0 {
			m.log.Info("devices expired", "count", g.count, "first", g.first.name)
			m.cfg.Publish(api.Event{Kind: api.EventExpired, Text: g.String()})
		}
		if alarm && soon.count == 0 {
			alarm = false
			m.cfg.Publish(api.Event{Kind: api.EventAlertEnded, Text: "no device is about to expire"})
		}
	}
	return nil
}
