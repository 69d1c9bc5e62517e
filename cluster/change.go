package cluster

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// Change is a set of writes that are accepted or refused together. They are made in the order of the fields.
type Change struct {
	Networks  NetworkEdits
	Settings  map[string][]byte
	Alerts    map[string]Directory // alert settings, as for SetDirectories
	EnrolKeys EnrolKeyEdits
	Users     []UserEdit
	Devices   []DeviceEdit    // from PlanDevices
	Restore   []RemovedDevice // as for RestoreDevices
	Owned     []Owned
	Rules     model.RuleChange
}

// Apply writes a change in one transaction. If the change is too large for that, it is validated as a whole and then written in
// several transactions. Only a concurrent write, a disk failure or cancellation of ctx can stop such a change halfway. Errors:
// ErrDevicesChanged, ErrPoolFull, ErrNoPool, *AddressError, and the errors of ApplyNetworks, SetSettings, TryEnrolKeys,
// AddUser, ChangeUser, CheckBranches, RestoreDevices and ChangeRules.
func (w Writer) Apply(ctx context.Context, c Change) error {
	var steps []step
	if len(c.Networks.Put)+len(c.Networks.Remove) > 0 {
		steps = append(steps, func(t *tx) error { return w.store.editNetworks(t, c.Networks) })
	}
	if len(c.Settings) > 0 {
		steps = append(steps, func(t *tx) error { return t.setSettings(c.Settings) })
	}
	if len(c.Alerts) > 0 {
		steps = append(steps, func(t *tx) error { return t.setDirectories(c.Alerts) })
	}
	now := w.store.now()
	users := stepsFor(c.Users, func(t *tx, e UserEdit) error { return t.editUser(e, now) })
	restores, err := restoreSteps(c.Restore)
	if err != nil {
		return err
	}
	steps = slices.Concat(steps, c.EnrolKeys.steps(), users, w.store.editSteps(c.Devices), restores)
	for _, o := range c.Owned {
		steps = append(steps, o.steps()...)
	}
	steps = append(steps, ruleSteps(c.Rules)...)
	return w.store.claiming(ctx, c, func() error { return w.writeAll(ctx, steps) })
}

// A step is the smallest part of a change, and is never split between transactions. A step may run several times, and may run
// outside the committer. It must therefore neither read the committer's state nor have an effect outside the transaction.
type step func(*tx) error

// stepsPerWrite is the initial number of steps per transaction when a change is split.
const stepsPerWrite = 64

// sequence returns a step that runs steps in order until one fails.
func sequence(steps []step) step {
	return func(t *tx) error {
		for _, run := range steps {
			if err := run(t); err != nil {
				return err
			}
		}
		return nil
	}
}

// stepsFor returns one step for each item.
func stepsFor[T any](items []T, run func(*tx, T) error) []step {
	steps := make([]step, len(items))
	for i, item := range items {
		steps[i] = func(t *tx) error { return run(t, item) }
	}
	return steps
}

// updateAll runs steps in one transaction if they fit. Otherwise it splits them, and writes nothing unless a dry run of
// all of them succeeds. A split change does not record its idempotency key.
func (s *Store) updateAll(ctx context.Context, steps []step) error {
	if len(steps) == 0 {
		return nil
	}
	ctx, author := s.authorOf(ctx)
	err := s.update(ctx, sequence(steps))
	// Retry in several transactions if the change is too large, and also if the pool is full. An address that a step releases
	// becomes free only in the next transaction, so splitting may make room in the pool.
	if !errors.Is(err, ErrTooLarge) && !errors.Is(err, ErrPoolFull) {
		return err
	}
	if err := s.dryRunAs(author, steps); err != nil {
		return err
	}
	return s.updateInParts(context.WithValue(ctx, idempotencyContextKey{}, nil), steps)
}

// inParts calls write with consecutive parts of steps. It halves the parts when write returns ErrTooLarge. It reports its progress
// to ctx; see WithProgress.
func inParts(ctx context.Context, steps []step, write func(part step, last bool) error) (done int, err error) {
	for n := stepsPerWrite; done < len(steps); {
		n = min(n, len(steps)-done)
		switch err := write(sequence(steps[done:done+n]), done+n == len(steps)); {
		case errors.Is(err, ErrTooLarge) && n > 1:
			n /= 2
		case err != nil:
			return done, err
		default:
			done += n
			reportProgress(ctx, done)
		}
	}
	return done, nil
}

// dryRun returns the error that writing steps would return now. It runs them on a snapshot, outside the committer.
func (s *Store) dryRun(steps ...step) error { return s.dryRunAs(Author{}, steps) }

func (s *Store) dryRunAs(a Author, steps []step) error {
	return s.View(func(txn snapshot) error {
		writes := crdt.Overlay{}
		_, err := inParts(context.Background(), steps, func(part step, _ bool) error { return s.DryRun(txn, writes, s.adapt(a.runs(part))) })
		return err
	})
}

// updateInParts writes steps in order, in several transactions. It prepares each transaction while earlier ones are being
// committed. The last transaction begins only when all others are durable, so a change is complete once its last step is
// visible.
func (s *Store) updateInParts(ctx context.Context, steps []step) error {
	ctx, cancel := context.WithCancelCause(ctx) // errgroup.WithContext would cancel at the first Wait, but more parts may follow
	defer cancel(nil)
	var pending errgroup.Group
	pending.SetLimit(4)
	done, err := inParts(ctx, steps, func(part step, last bool) error {
		if last {
			if err := pending.Wait(); err != nil {
				return err
			}
			return s.update(ctx, part)
		}
		outcome := make(chan error, 2)
		pending.Go(func() error {
			err := s.update(ctx, func(t *tx) error {
				t.OnApplied(func() { outcome <- nil })
				return part(t)
			})
			outcome <- err
			if err == nil || errors.Is(err, ErrTooLarge) { // inParts retries a part that is too large
				return nil
			}
			cancel(err)
			return err
		})
		return <-outcome
	})
	if failure := pending.Wait(); failure != nil {
		err = failure
	}
	if err != nil && done > 0 {
		return fmt.Errorf("after at most %d of %d changes: %w", done, len(steps), err)
	}
	return err
}

const (
	idempotencyTTL     = 24 * time.Hour
	maxIdempotencyKeys = 10_000   // the oldest are dropped first
	maxAnswer          = 64 << 10 // larger answers are not stored
	maxExpired         = 1000     // maximum number of keys deleted in one transaction
)

// ErrRepeated means that a write with the same IdempotencyKey has already been made.
var ErrRepeated = errors.New("already done")

// IdempotencyKey identifies a request that its sender may repeat.
type IdempotencyKey [16]byte

type idempotencyContextKey struct{}

// WithIdempotencyKey returns a context with which a write happens at most once. The key is stored in the same transaction as the
// write, is not replicated, and is kept for a day. A second write with the same key changes nothing and returns ErrRepeated.
func WithIdempotencyKey(ctx context.Context, id IdempotencyKey) context.Context {
	return context.WithValue(ctx, idempotencyContextKey{}, id)
}

func idempotencyKey(id IdempotencyKey) []byte { return crdt.KeyAt(atIdempotency, id[:]) }

// idempotent wraps a transaction so that it runs once per key.
func (s *Store) idempotent(ctx context.Context, run func(*tx) error) func(*tx) error {
	id, ok := ctx.Value(idempotencyContextKey{}).(IdempotencyKey)
	if !ok {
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

// Done reports whether a write with this key was done within the last day.
func (s *Store) Done(id IdempotencyKey) (done bool, err error) {
	err = s.View(func(txn snapshot) error {
		b, err := txn.Get(idempotencyKey(id))
		done = b != nil
		return err
	})
	return done, err
}

// Answer returns the stored answer to a request, nil if there is none.
func (s *Store) Answer(id IdempotencyKey) (answer []byte, err error) {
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
