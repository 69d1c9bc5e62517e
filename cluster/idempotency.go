package cluster

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
)

const (
	idempotencyTTL     = 24 * time.Hour
	maxIdempotencyKeys = 10_000   // the oldest are dropped first
	maxAnswer          = 64 << 10 // larger answers are not stored
	maxExpired         = 1000     // maximum number of keys deleted in one transaction
)

// ErrRepeated means that a write with the same IdempotencyKey has already been made.
var ErrRepeated = errors.New("already done")

// IdempotencyKey identifies a request that its sender may repeat. The zero value means none.
type IdempotencyKey [16]byte

func idempotencyKey(id IdempotencyKey) []byte { return crdt.KeyAt(atIdempotency, id[:]) }

// idempotent wraps a transaction so that it runs once per key.
func (s *Store) idempotent(id IdempotencyKey, run func(*tx) error) func(*tx) error {
	if id == (IdempotencyKey{}) {
		return run
	}
	now := s.now()
	return func(t *tx) error {
		b, err := t.Get(idempotencyKey(id))
		if err != nil {
			return err
		}
		if b != nil {
			return ErrRepeated
		}
		t.SetKey(idempotencyKey(id), encodeAnswer(now, nil))
		return run(t)
	}
}

// encodeAnswer returns the stored form of a key: its time and, when known, the answer.
func encodeAnswer(at time.Time, answer []byte) []byte {
	return append(binary.BigEndian.AppendUint64(nil, crdt.WallTime(at)), answer...)
}

// SaveAnswer stores the answer to a request for a day. It returns ErrTooLarge (wrapped) for more than 64 KiB.
func (s *Store) SaveAnswer(ctx context.Context, id IdempotencyKey, answer []byte) error {
	if len(answer) > maxAnswer {
		return fmt.Errorf("answer of %d bytes: %w", len(answer), ErrTooLarge)
	}
	return s.submit(ctx, func(t *tx) error {
		t.SetKey(idempotencyKey(id), encodeAnswer(s.now(), answer))
		return nil
	})
}

// IsRepeated reports whether a write with this key was done within the last day. If so, all readers see that write.
func (s *Store) IsRepeated(ctx context.Context, id IdempotencyKey) (done bool, err error) {
	err = s.View(func(txn snapshot) error {
		b, err := txn.Get(idempotencyKey(id))
		done = b != nil
		return err
	})
	if err != nil || !done {
		return false, err
	}

	// The database shows a commit before the tables in memory do. A store that refuses writes refuses the barrier too,
	// but the earlier write is still done.
	if err := s.Barrier(ctx); err != nil && s.DiskRefusal() == nil {
		return false, fmt.Errorf("wait for the earlier attempt: %w", err)
	}
	return true, nil
}

// SavedAnswer returns the stored answer to a request, nil if there is none.
func (s *Store) SavedAnswer(id IdempotencyKey) (answer []byte, err error) {
	err = s.View(func(txn snapshot) error {
		b, err := txn.Get(idempotencyKey(id))
		if len(b) > 8 {
			answer = b[8:]
		}
		return err
	})
	return answer, err
}

// idempotencyLog lists the stored keys, oldest first. A key appears twice once its answer is stored.
type idempotencyLog struct {
	order []rememberedKey
	at    map[IdempotencyKey]uint64
}

type rememberedKey struct {
	id IdempotencyKey
	at uint64 // hybrid time
}

func (o *idempotencyLog) load(txn snapshot) error {
	o.at = map[IdempotencyKey]uint64{}
	it := txn.NewIterator(crdt.Prefixed([]byte{atIdempotency}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return fmt.Errorf("read requests: %w", err)
		}
		o.note(string(it.Item().Key()), b)
	}
	slices.SortFunc(o.order, func(a, b rememberedKey) int { return cmp.Compare(a.at, b.at) })
	return nil
}

// note records that the database entry of an idempotency key was set to b, or was deleted if b is nil.
func (o *idempotencyLog) note(key string, b []byte) {
	if len(key) != 1+len(IdempotencyKey{}) {
		return
	}
	id := IdempotencyKey([]byte(key[1:]))
	if len(b) < 8 {
		delete(o.at, id)
		return
	}
	o.at[id] = binary.BigEndian.Uint64(b)
	o.order = append(o.order, rememberedKey{id, o.at[id]})
}

// expired removes and returns keys to be deleted, at most maxExpired.
func (o *idempotencyLog) expired(now time.Time) (ids []IdempotencyKey) {
	before := crdt.WallTime(now.Add(-idempotencyTTL))
	for len(o.order) > 0 && len(ids) < maxExpired {
		first := o.order[0]
		at, known := o.at[first.id]
		if known && at == first.at {
			if at >= before && len(o.at)-len(ids) <= maxIdempotencyKeys {
				break
			}
			ids = append(ids, first.id)
		}
		o.order = o.order[1:]
	}
	return ids
}

// expireIdempotencyKeys deletes keys older than a day.
func (s *Store) expireIdempotencyKeys() error {
	ids := s.idempotency.expired(s.EarliestNow())
	if len(ids) == 0 {
		return nil
	}
	return s.updateNow(func(t *tx) error {
		for _, id := range ids {
			t.DeleteKey(idempotencyKey(id))
		}
		return nil
	})
}
