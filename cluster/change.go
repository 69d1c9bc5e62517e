package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/crdt"
)

// Change is a set of writes that are accepted or refused together. They are made in the order of the fields.
type Change struct {
	Networks NetworkEdits
	Settings map[string][]byte
	Devices  []DeviceEdit // from PlanDevices
	Rules    RuleChange
}

// Apply makes a change in one transaction. A change that is too large is validated as a whole and then written in several; only
// a concurrent write, a disk failure or cancellation of ctx can stop it halfway. Errors: ErrDevicesChanged, ErrPoolFull,
// ErrNoPool, *AddressError, and those of ApplyNetworks, SetSettings, CheckBranches and ChangeRules.
func (s *Store) Apply(ctx context.Context, c Change) error {
	var steps []step
	if len(c.Networks.Put)+len(c.Networks.Remove) > 0 {
		steps = append(steps, func(t *tx) error { return s.editNetworks(t, c.Networks) })
	}
	if len(c.Settings) > 0 {
		steps = append(steps, func(t *tx) error { return t.setSettings(c.Settings) })
	}
	steps = append(append(steps, s.editSteps(c.Devices)...), c.Rules.steps()...)
	return s.claiming(ctx, c, func() error { return s.updateAll(ctx, steps) })
}

// step is the smallest part of a change: it is never split between transactions. It may run several times, also outside
// the committer, so it must neither read the committer's state nor have an effect outside the transaction.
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
	err := s.update(ctx, sequence(steps))
	// An address that a step releases is free only in the next transaction, so a split may also make room in the pool.
	if !errors.Is(err, ErrTooLarge) && !errors.Is(err, ErrPoolFull) {
		return err
	}
	if err := s.dryRun(steps...); err != nil {
		return err
	}
	return s.updateInParts(context.WithValue(ctx, idempotencyContextKey{}, nil), steps)
}

// inParts calls write with consecutive parts of steps. It halves the parts when write returns ErrTooLarge.
func inParts(steps []step, write func(part step, last bool) error) (done int, err error) {
	for n := stepsPerWrite; done < len(steps); {
		n = min(n, len(steps)-done)
		switch err := write(sequence(steps[done:done+n]), done+n == len(steps)); {
		case errors.Is(err, ErrTooLarge) && n > 1:
			n /= 2
		case err != nil:
			return done, err
		default:
			done += n
		}
	}
	return done, nil
}

// dryRun returns the error that writing steps would return now. It runs them on a snapshot, outside the committer.
func (s *Store) dryRun(steps ...step) error {
	return s.View(func(txn snapshot) error {
		writes := crdt.Overlay{}
		_, err := inParts(steps, func(part step, _ bool) error { return s.DryRun(txn, writes, s.adapt(part)) })
		return err
	})
}

// updateInParts writes steps in order, in several transactions. It prepares a transaction while earlier ones are being
// committed, but begins the last only when all others are durable: a change whose last step is visible is complete.
func (s *Store) updateInParts(ctx context.Context, steps []step) error {
	ctx, cancel := context.WithCancelCause(ctx) // not errgroup.WithContext: parts may follow the first Wait
	defer cancel(nil)
	var pending errgroup.Group
	pending.SetLimit(4)
	done, err := inParts(steps, func(part step, last bool) error {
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
			if outcome <- err; err == nil || errors.Is(err, ErrTooLarge) { // inParts retries a part that is too large
				return nil
			}
			cancel(err)
			return err
		})
		return <-outcome
	})
	if err = cmp.Or(pending.Wait(), err); err != nil && done > 0 {
		return fmt.Errorf("after at most %d of %d changes: %w", done, len(steps), err)
	}
	return err
}
