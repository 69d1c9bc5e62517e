package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sync/errgroup"
)

// BatchError says which of several new devices is refused.
type BatchError struct {
	Index int // from 0
	Err   error
}

func (e *BatchError) Error() string { return fmt.Sprintf("device %d: %v", e.Index+1, e.Err) }
func (e *BatchError) Unwrap() error { return e.Err }

// ChooseAddresses sets the Addresses that new devices would get now. It writes and reserves nothing. Errors:
// a *BatchError around an error of AddDevice.
func (s *Store) ChooseAddresses(want []DesiredDevice) error {
	return s.view(func(txn *badger.Txn) error {
		t := newTx(snapshot{txn}, nil, replicaID{})
		t.named = s.ruleIndex.named.Load()
		for i := range want {
			if err := t.chooseAddresses(&want[i]); err != nil {
				return &BatchError{i, err}
			}
		}
		return nil
	})
}

func (t *tx) chooseAddresses(w *DesiredDevice) error {
	if err := checkName(w.Name); err != nil {
		return err
	}
	if err := t.checkNameFree(w.Name, w.Key); err != nil {
		return err
	}
	if err := t.checkKeyFree(w.Key); err != nil {
		return err
	}
	w.Addresses = make([]netip.Addr, 0, len(families))
	for _, f := range families {
		a, err := t.allocate(w.Key, f)
		if err != nil {
			return err
		}
		if a.IsValid() { // else an imported IPv6 prefix is full
			w.Addresses = append(w.Addresses, a)
		}
	}
	return nil
}

// AddDevices adds those devices whose keys are not there yet, so it can be repeated after a failure. Errors: those of
// PlanDevices and ApplyDevices.
func (s *Store) AddDevices(ctx context.Context, want []DesiredDevice) error {
	pool, err := s.Pool()
	if err != nil {
		return err
	}
	if err := checkDesired(want, pool); err != nil {
		return err
	}
	var edits []DeviceEdit
	for i := range want {
		if _, err := s.Device(want[i].Key); errors.Is(err, ErrNotFound) {
			edits = append(edits, DeviceEdit{New: &want[i]})
		} else if err != nil {
			return err
		}
	}
	return s.applyLastAlone(ctx, edits)
}

// applyLastAlone is ApplyDevices that begins the last edit only when all others are durable.
func (s *Store) applyLastAlone(ctx context.Context, edits []DeviceEdit) error {
	scope, last := scopeOf(edits), max(len(edits)-1, 0)
	if _, err := s.applyOverlapping(ctx, scope, edits[:last]); err != nil {
		return err
	}
	_, err := s.applyEdits(ctx, scope, edits[last:], nil, nil)
	return err
}

// applyOverlapping is applyEdits that prepares transactions while earlier ones go to the disk. They keep their order, which
// decides who gets an address that two devices draw.
func (s *Store) applyOverlapping(ctx context.Context, scope editScope, edits []DeviceEdit) (done int, err error) {
	var g errgroup.Group
	var durable atomic.Int64
	g.SetLimit(4)
	for some := range slices.Chunk(edits, editsPerWrite/2) { // these fit with notes and endpoints, too
		outcome := make(chan bool, 1)
		tell := func(ok bool) {
			select {
			case outcome <- ok:
			default:
			}
		}
		g.Go(func() error {
			n, err := s.applyEdits(ctx, scope, some, nil, func() { tell(true) })
			durable.Add(int64(n))
			tell(err == nil)
			return err
		})
		if !<-outcome {
			break
		}
	}
	err = g.Wait()
	return int(durable.Load()), err
}

// SetDetails writes the given details of devices; "" removes one. Many devices take several transactions. Errors:
// ErrNotFound (wrapped), *DetailError.
func (s *Store) SetDetails(ctx context.Context, keys []Key, texts map[string]string) error {
	return s.updateEach(ctx, keys, func(t *tx, key Key) error {
		if _, err := t.aliveDevice(key); err != nil {
			return err
		}
		return t.putDetails(key, texts)
	})
}

// updateEach runs a change for each device, in as many transactions as that takes.
func (s *Store) updateEach(ctx context.Context, keys []Key, change func(*tx, Key) error) error {
	const perWrite = 32 // fits with the longest details and their audit records
	for some := range slices.Chunk(keys, perWrite) {
		err := s.update(ctx, func(t *tx) error {
			for _, key := range some {
				if err := change(t, key); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
