package cluster

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
)

// timestampsPerWrite limits one transaction of SaveTimestamps, and so how long other writes wait for it.
const timestampsPerWrite = 2048

func timestampKey(k Key) []byte { return crdt.KeyAt(atTimestamp, k[:]) }

// Received is the greatest TAI64N timestamp received from a device since its last clock reset. Values merge by maximum,
// comparing Reset first, so an older value cannot undo a reset.
type Received struct {
	Reset     uint64   `cbor:"1,keyasint"` // grows with each DeviceChange.ResetClock; 0: none
	Timestamp [12]byte `cbor:"2,keyasint"`
}

// After reports whether r supersedes o.
func (r Received) After(o Received) bool {
	return cmp.Or(cmp.Compare(r.Reset, o.Reset), bytes.Compare(r.Timestamp[:], o.Timestamp[:])) > 0
}

// Max returns the newer of r and o.
func (r Received) Max(o Received) Received {
	if o.After(r) {
		return o
	}
	return r
}

func (r Received) encode() []byte { return binary.AppendUvarint(r.Timestamp[:], r.Reset) }

func decodeReceived(b []byte) (r Received) {
	r.Reset, _ = binary.Uvarint(b[copy(r.Timestamp[:], b):])
	return r
}

// resetClock implements [DeviceChange.ResetClock].
func (t *tx) resetClock(key Key, e *entity, now time.Time) error {
	rank := t.Time // above resets that this gateway has not seen
	if c := e.Get(fieldClockReset); c != nil {
		rank = max(rank, c.Rank+1)
	}
	return t.Write(deviceRef(key), cell{Field: fieldClockReset, Rank: rank, Value: []byte(formatTime(now))})
}

// SaveTimestamps stores the greatest TAI64N received from each device, on this disk only, so that replayed handshake
// initiations are recognized after a restart. It ignores values below the stored one, and devices that do not exist.
// Removing a device removes its timestamp.
func (s *Store) SaveTimestamps(ctx context.Context, clocks map[Key]Received) error {
	for keys := range slices.Chunk(slices.Collect(maps.Keys(clocks)), timestampsPerWrite) {
		if err := s.submit(ctx, func(t *tx) error { return t.saveTimestamps(keys, clocks, &s.devices) }); err != nil {
			return err
		}
	}
	return nil
}

// saveTimestamps stores the timestamps of keys. It reads the database only for devices with uncommitted changes.
func (t *tx) saveTimestamps(keys []Key, clocks map[Key]Received, committed *deviceTable) error {
	for _, k := range keys {
		committed.mu.RLock()
		exists, known := committed.byKey[k] != nil, committed.received[k]
		committed.mu.RUnlock()
		if r := deviceRef(k); t.Uncommitted(crdt.EntityKey(r)) || t.Uncommitted(crdt.HeldKey(r)) || t.Uncommitted(timestampKey(k)) {
			e, err1 := crdt.ReadShown(t, r)
			b, err2 := t.Get(timestampKey(k))
			if err := cmp.Or(err1, err2); err != nil {
				return err
			}
			exists, known = e.Alive(), decodeReceived(b)
		}
		if exists && clocks[k].After(known) {
			t.SetKey(timestampKey(k), clocks[k].encode())
		}
	}
	return nil
}
