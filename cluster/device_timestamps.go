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

// Received is the greatest TAI64N received from a device since a reset of its clock. Copies merge by maximum and the
// reset counts first, so no copy from before a reset can undo it.
type Received struct {
	Reset     uint64   `cbor:"1,keyasint"` // grows with each DeviceChange.ResetClock; 0: none
	Timestamp [12]byte `cbor:"2,keyasint"`
}

// After reports whether r supersedes o.
func (r Received) After(o Received) bool {
	return cmp.Or(cmp.Compare(r.Reset, o.Reset), bytes.Compare(r.Timestamp[:], o.Timestamp[:])) > 0
}

// Max returns the one that supersedes the other.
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

// resetClock carries out [DeviceChange.ResetClock].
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
		if err := s.submit(ctx, func(t *tx) error { return t.saveTimestamps(keys, clocks, &s.access) }); err != nil {
			return err
		}
	}
	return nil
}

func (t *tx) saveTimestamps(keys []Key, clocks map[Key]Received, cache *accessCache) error {
	for _, k := range keys {
		if a, _, ok := cache.get(k); ok && !t.Uncommitted(viewKey(k)) && !t.Uncommitted(timestampKey(k)) {
			if c := clocks[k]; c.After(a.Received) {
				t.SetKey(timestampKey(k), c.encode())
			}
			continue
		}
		device, err := t.Get(viewKey(k))
		if err != nil {
			return err
		}
		known, err := t.Get(timestampKey(k))
		if err != nil {
			return err
		}
		if c := clocks[k]; device != nil && c.After(decodeReceived(known)) {
			t.SetKey(timestampKey(k), c.encode())
		}
	}
	return nil
}

// readTimestamp returns the stored TAI64N of a device, zero if there is none since the last reset of its clock.
func readTimestamp(r snapshot, k Key) (received Received, err error) {
	b, err := r.Get(timestampKey(k))
	if err != nil {
		return received, err
	}
	e, err := crdt.ReadEntity(r, deviceRef(k))
	if err != nil {
		return received, err
	}
	if c := e.Get(fieldClockReset); c != nil {
		received.Reset = c.Rank
	}
	return received.Max(decodeReceived(b)), nil
}
