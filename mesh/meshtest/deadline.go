package meshtest

import (
	"sync"
	"time"
)

// deadline is the deadline of a socket. It may be changed while a call waits.
type deadline struct {
	mu      sync.Mutex // guards the fields below
	at      time.Time
	changed chan struct{}
}

func newDeadline() *deadline { return &deadline{changed: make(chan struct{})} }

func (d *deadline) set(t time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.at.Equal(t) {
		return
	}
	d.at = t
	close(d.changed)
	d.changed = make(chan struct{})
}

// passed reports whether the deadline has passed.
func (d *deadline) passed() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.at.IsZero() && !time.Now().Before(d.at)
}

// watch returns two channels. The first is closed when the deadline is changed, and the second receives when the
// deadline has passed. The caller must call stop.
func (d *deadline) watch() (moved <-chan struct{}, passed <-chan time.Time, stop func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.at.IsZero() {
		return d.changed, nil, func() {}
	}
	t := time.NewTimer(time.Until(d.at))
	return d.changed, t.C, func() { t.Stop() }
}

// wait returns when c receives, when the duration "after" has elapsed, or when the deadline passes or is changed. A
// negative duration never elapses.
func (d *deadline) wait(c <-chan struct{}, after time.Duration) {
	moved, passed, stop := d.watch()
	defer stop()
	var timeout <-chan time.Time
	if after >= 0 {
		t := time.NewTimer(after)
		defer t.Stop()
		timeout = t.C
	}
	select {
	case <-passed:
	case <-c:
	case <-moved:
	case <-timeout:
	}
}
