package node

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// keyTracker passes the cluster's WireGuard keys to the engine, and records in the store which key each device uses.
type keyTracker struct {
	store     *cluster.Store
	log       *slog.Logger
	changed   chan struct{}         // capacity 1: the keys may have changed
	confirmed chan struct{}         // capacity 1: inUse has entries
	keys      cluster.WireGuardKeys // the keys that the engine has
	changes   map[cluster.Key]int   // key changes recorded in this changePeriod, by device

	mu    sync.Mutex                  // guards the field below
	inUse map[cluster.Key]cluster.Key // cluster key by device; not yet compared with the store
}

const (
	recordDelay = 200 * time.Millisecond // batches handshakes into one write

	// Each change of a device's key in use creates an audit record on every gateway. After maxChanges in a changePeriod, only
	// changes to an older key are recorded, because they prevent that key from being retired.
	maxChanges   = 4
	changePeriod = time.Hour
)

func newKeyTracker(store *cluster.Store, log *slog.Logger) *keyTracker {
	return &keyTracker{
		store: store, log: log, changed: make(chan struct{}, 1), confirmed: make(chan struct{}, 1),
		changes: map[cluster.Key]int{}, inUse: map[cluster.Key]cluster.Key{},
	}
}

// onEvent records the cluster key of a confirmed handshake. It does not block.
func (t *keyTracker) onEvent(e vpn.Event) {
	if e.Kind != vpn.Confirmed {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.inUse[e.Device] = e.ClusterKey
	loop.Wake(t.confirmed)
}

// run tracks the keys until ctx ends. It fails if they cannot be read, because the engine might keep using a retired key.
func (t *keyTracker) run(ctx context.Context, engine *vpn.Gateway) error {
	period := time.NewTicker(changePeriod)
	defer period.Stop()
	var due <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.changed:
			keys, err := t.read()
			if err == nil {
				err = engine.SetClusterKeys(keys...)
			}
			if err != nil && ctx.Err() == nil {
				return err
			}
		case <-period.C:
			clear(t.changes)
		case <-t.confirmed:
			if due == nil {
				due = time.After(recordDelay)
			}
		case <-due:
			due = nil
			if err := t.record(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) {
				t.log.Warn("cannot record which WireGuard key devices use; their next handshakes try again", "err", err)
			}
		}
	}
}

// read returns the keys for the engine.
func (t *keyTracker) read() (keys []vpn.ClusterKey, err error) {
	t.keys, err = t.store.WireGuardKeys()
	keys = make([]vpn.ClusterKey, len(t.keys))
	for i, k := range t.keys {
		keys[i] = vpn.ClusterKey{Private: k.Secret, First: k.Generation == 0}
	}
	return keys, err
}

// record stores the key in use of each device whose key has changed.
func (t *keyTracker) record(ctx context.Context) error {
	t.mu.Lock()
	inUse := t.inUse
	t.inUse = map[cluster.Key]cluster.Key{}
	t.mu.Unlock()
	if !t.keys.Rotated() {
		return nil
	}
	maps.DeleteFunc(inUse, func(device, key cluster.Key) bool {
		was, is := t.keys.Index(t.store.DeviceFile(device).KeyInUse), t.keys.Index(key)
		return is == was || is < was && t.changes[device] >= maxChanges
	})
	if err := t.store.SetKeysInUse(ctx, inUse); err != nil {
		return err
	}
	for device := range inUse {
		t.changes[device]++
	}
	return nil
}
