package alert

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/loop"
)

func (m *Manager) load() {
	b, err := os.ReadFile(m.cfg.File)
	var u update
	if err == nil {
		err = cbor.Unmarshal(b, &u)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.cfg.Log.Warn("cannot read the saved alerts", "err", err)
	}
	if u.Cluster == m.cfg.Cluster {
		for _, e := range u.validEntries() {
			m.notificationLog.merge(e)
		}
	}
}

// saveLoop writes the notification log after changes. It runs separately, so that a slow or full disk delays no alert.
func (m *Manager) saveLoop(ctx context.Context) {
	var retry <-chan time.Time
	for loop.Wait(ctx, m.unsaved, retry) {
		err := m.save()
		if err != nil && retry == nil {
			m.cfg.Log.Warn("alerts not saved", "err", err)
		}
		retry = nil
		if err != nil {
			retry = time.After(pollPeriod)
		}
	}
}

func (m *Manager) save() error {
	u := update{Cluster: m.cfg.Cluster}
	m.mu.Lock()
	for _, e := range m.notificationLog.entries {
		u.Entries = append(u.Entries, encode(e))
	}
	m.mu.Unlock()
	return atomicfile.Write(m.cfg.File, encode(u))
}
