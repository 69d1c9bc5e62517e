package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
)

// Change is a set of writes that are accepted or refused together. They are made in the order of the fields.
type Change struct {
	Networks  NetworkEdits
	Settings  map[string][]byte
	Alerts    map[string]OpaqueSetting // alert settings, as for SetOpaqueSettings
	EnrolKeys EnrolKeyEdits
	Users     []UserEdit
	KeepAdmin bool            // refuse the edits of users with ErrLastAdmin if they leave no enabled administrator
	Devices   []DeviceEdit    // from PlanDevices
	Restore   []RemovedDevice // as for RestoreDevices
	Owned     []Owned
	Rules     model.RuleChange
}

// Apply writes a change in one transaction. If the change is too large for that, it is validated as a whole and then
// written in several transactions. Only a concurrent write, a disk failure or cancellation of ctx can stop such a
// change halfway. Errors: ErrDevicesChanged, ErrPoolFull, ErrNoPool, *AddressError, and the errors of ApplyNetworks,
// SetSettings, AddUser, ChangeUser, ChangeDevices, RestoreDevices and ChangeRules.
func (w Writer) Apply(ctx context.Context, c Change) error {
	steps := stepsFor(c.Networks.parts(), w.store.editNetworks)
	if len(c.Settings) > 0 {
		steps = append(steps, func(t *tx) error { return t.setSettings(c.Settings) })
	}
	if len(c.Alerts) > 0 {
		steps = append(steps, func(t *tx) error { return t.setOpaqueSettings(c.Alerts) })
	}
	now := w.store.now()
	users := stepsFor(c.Users, func(t *tx, e UserEdit) error { return t.editUser(e, now) })
	if c.KeepAdmin && len(users) > 0 {
		users = append(users, (*tx).checkAdminRemains)
	}
	steps = slices.Concat(steps, c.EnrolKeys.steps(), users, w.store.editSteps(c.Devices), restoreSteps(c.Restore))
	for _, o := range c.Owned {
		steps = append(steps, o.steps()...)
	}
	steps = append(steps, ruleSteps(c.Rules)...)
	return w.checkingResult().updateAll(ctx, steps)
}

// A step is the smallest part of a change, and is never split between transactions. A step may run several times, and
// may run outside the committer. It must therefore neither read the committer's state nor have an effect outside the
// transaction.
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

// inParts calls write with consecutive parts of steps. It halves the parts when write returns ErrTooLarge. After each
// part it calls progress, which may be nil.
func inParts(steps []step, progress func(int), write func(part step, last bool) error) (done int, err error) {
	for n := stepsPerWrite; done < len(steps); {
		n = min(n, len(steps)-done)
		switch err := write(sequence(steps[done:done+n]), done+n == len(steps)); {
		case errors.Is(err, ErrTooLarge) && n > 1:
			n /= 2
		case err != nil:
			return done, err
		default:
			done += n
			if progress != nil {
				progress(done)
			}
		}
	}
	return done, nil
}

// updateInParts writes steps in order, in several transactions. It prepares each transaction while earlier ones are
// being committed. The last transaction begins only when all others are durable, so a change is complete once its last
// step is visible.
func (w Writer) updateInParts(ctx context.Context, steps []step) error {
	attempt := w.options.Attempt
	w.options.Attempt = nil // a key names one transaction, so the second part would count as a repetition
	return attempt.change(func(IdempotencyKey) error { return w.writeParts(ctx, steps) })
}

func (w Writer) writeParts(ctx context.Context, steps []step) error {
	// errgroup.WithContext would cancel at the first Wait, but more parts may follow
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var pending errgroup.Group
	pending.SetLimit(4)
	done, err := inParts(steps, w.options.Progress, func(part step, last bool) error {
		if last {
			if err := pending.Wait(); err != nil {
				return err
			}
			return w.update(ctx, part)
		}
		// The next part may begin once this part is applied in memory, or has failed. A part that is applied sends twice:
		// then, and when its commit has ended. Nobody receives the second value, so the channel has room for both.
		outcome := make(chan error, 2)
		pending.Go(func() error {
			err := w.update(ctx, func(t *tx) error {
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
