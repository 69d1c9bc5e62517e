package filter

import (
	"errors"
	"iter"
	"time"
)

// The format of a copy. All integers are big endian.
//
//	hash key 64 │ flow…        flow: hash 8 │ age in seconds 3 │ state 1 │ exit or initiator 2
const flowSize = 14

// MinCopy is the size of a copy of one flow, in bytes.
const MinCopy = hashKeySize + flowSize

var errMalformed = errors.New("malformed copy of flows")

// Changed reports whether any flow has changed since the last call of Copies.
func (t *Flows) Changed() bool { return t.changed.Load() }

// Copies yields the flows that have changed since the last call, or all flows, encoded for Merge. Each piece has at most size
// bytes; size must be at least MinCopy. An active flow changes every 30 s. A piece is secret, and valid only until the next is
// yielded.
func (t *Flows) Copies(all bool, size int, now time.Duration) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		t.changed.Store(false)
		tab := t.table.Load()
		if tab == nil {
			return
		}
		b := make([]byte, 0, min(size, 256))
		for _, word := range tab.key {
			b = be.AppendUint64(b, word)
		}
		for i := range tab.slots {
			s := &tab.slots[i]
			hash, e := s.load(now)
			if e == 0 || !all && e&uncopied == 0 {
				continue
			}
			s.entry.CompareAndSwap(uint64(e), uint64(e&^uncopied))
			if b = appendFlow(b, hash, e, now); len(b)+flowSize > size {
				if !yield(b) {
					return
				}
				b = b[:hashKeySize]
			}
		}
		if len(b) > hashKeySize {
			yield(b)
		}
	}
}

func appendFlow(b []byte, hash uint64, e entry, now time.Duration) []byte {
	b = be.AppendUint64(b, hash)
	b = be.AppendUint32(b, uint32(max(e.age(now), 0)/time.Second)<<8|uint32(e&stateBits>>12))
	return be.AppendUint16(b, uint16(e.exit()))
}

// Merge adds the flows in a piece from Copies; the two clocks need not agree. If the piece comes from a different Flows than
// earlier pieces, the earlier flows are discarded. A malformed piece changes nothing.
func (t *Flows) Merge(piece []byte, now time.Duration) error {
	if len(piece) < MinCopy || (len(piece)-hashKeySize)%flowSize != 0 {
		return errMalformed
	}
	key := decodeHashKey(piece)
	for b := piece[hashKeySize:]; len(b) > 0; b = b[flowSize:] {
		used := now.Truncate(time.Second) - time.Duration(be.Uint32(b[8:])>>8)*time.Second
		t.merge(key, be.Uint64(b), newEntry(used, Exit(be.Uint16(b[12:])), entry(b[11])<<12&stateBits), now)
	}
	return nil
}

// Adopt adds the flows in from, like Merge.
func (t *Flows) Adopt(from *Flows, now time.Duration) {
	tab := from.table.Load()
	if tab == nil || t.table.CompareAndSwap(nil, tab) {
		return
	}
	for hash, e := range tab.all(now) {
		t.merge(tab.key, hash, e, now)
	}
}

func (t *Flows) merge(key hashKey, hash uint64, e entry, now time.Duration) {
	for stored := !e.lives(now); !stored; {
		tab := t.table.Load()
		if tab == nil || tab.key != key {
			t.table.CompareAndSwap(tab, newTable(key, minSlots))
			continue
		}
		stored = t.store(tab, hash, e, now)
	}
}
