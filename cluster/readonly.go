package cluster

import "gatemesh/cluster/disk"

// ReadOnlyReason is the error of a store that is read-only because this gateway is leaving or was evicted, as opposed to a full
// disk. It wraps ErrReadOnly.
type ReadOnlyReason struct {
	Reason string // human-readable
	Advice string // what to do
}

func (e *ReadOnlyReason) Error() string { return e.Reason }

// Hint returns advice for the user.
func (e *ReadOnlyReason) Hint() string { return e.Advice }

func (e *ReadOnlyReason) Unwrap() error { return ErrReadOnly }

// SetReadOnly makes the store refuse changes with e, unless it is read-only already. Changes that were carried out before
// are durable. Leave and Merge still work. It does not block.
func (s *Store) SetReadOnly(e *ReadOnlyReason) { s.readOnlyReason.CompareAndSwap(nil, e) }

// ReplaceReadOnlyReason makes the store refuse changes with e, even if it is read-only already.
func (s *Store) ReplaceReadOnlyReason(e *ReadOnlyReason) { s.readOnlyReason.Store(e) }

// ClearReadOnly makes the store accept changes again if it refuses them with e.
func (s *Store) ClearReadOnly(e *ReadOnlyReason) { s.readOnlyReason.CompareAndSwap(e, nil) }

// unlessReadOnly wraps run so that it fails if the store is read-only when the transaction starts.
func (s *Store) unlessReadOnly(run func(*tx) error) func(*tx) error {
	return func(t *tx) error {
		if e := s.readOnlyReason.Load(); e != nil {
			return e
		}
		return run(t)
	}
}

// Refusal returns the *ReadOnlyReason or *ReadOnlyError with which a write would fail now, nil if there is none. It reads
// nothing from disk.
func (s *Store) Refusal() error {
	if e := s.readOnlyReason.Load(); e != nil {
		return e
	}
	return s.DiskRefusal()
}

// MeasureDisk returns the free and total bytes of the volume that holds a directory.
func MeasureDisk(dir string) (free, total uint64, err error) { return disk.Measure(dir) }

// MinFreeDisk returns the free bytes of a volume below which a store on it refuses writes.
func MinFreeDisk(total uint64) uint64 { return disk.MinFree(total) }
