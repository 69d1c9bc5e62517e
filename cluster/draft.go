package cluster

import (
	"bytes"
	"context"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
)

// A draft collects the steps of a change, and what they write when they run on a snapshot.
type draft struct {
	writer   Writer       // makes the real change
	branches *branchTable // as published when the draft began
	steps    []step
	writes   crdt.Overlay
	split    bool // some steps have needed several transactions

	devices []*draftDevice // in the order of their first change
	byRef   map[ref]*draftDevice
	others  map[ref]draftEntity
	latest  *Outcome // nil: steps have run since

	checked       bool // see Writer.checkingResult
	keepsBranches bool // see NetworkEdits.Force
}

type draftDevice struct {
	DeviceOutcome
	ref    ref
	before []byte // the entity, encoded because a draft may hold all devices

	gained []netip.Addr // the addresses that it has not claimed before
	router *routerWrite // nil: no request has given its networks or its role
}

type draftEntity struct{ before, after *entity }

// Evaluate calls write once, with a Writer that changes nothing, and returns what w would have written. The methods of
// that Writer run their real transactions on a snapshot, outside the committer, and return the errors that they would
// return now. Each call sees the calls before it, and together they are one change, which [Outcome.Write] makes.
// Evaluate takes no lock, and ignores the idempotency key.
func (w Writer) Evaluate(ctx context.Context, write func(Writer) error) (*Outcome, error) {
	d := w.newDraft()
	w.draft = d
	if err := write(w); err != nil {
		return nil, err
	}
	if err := d.check(); err != nil {
		return nil, err
	}
	return d.outcome()
}

// Outcome returns the outcome of the calls so far. w must come from [Writer.Evaluate].
func (w Writer) Outcome() (*Outcome, error) { return w.draft.outcome() }

// checkingResult returns a Writer whose change is refused if its result has a name, an address or a branch's network
// twice, or a standby router that does not fit. Such a change always has a draft, because a transaction updates the
// indexes only at its end, and may be one of several. Imports and the resolution of conflicts are not checked.
func (w Writer) checkingResult() Writer {
	w.checksResult = true
	return w
}

func (w Writer) newDraft() *draft {
	w.checksResult = false
	return &draft{
		writer:   w,
		branches: w.store.branches.table.Load(),
		writes:   crdt.Overlay{},
		byRef:    map[ref]*draftDevice{},
		others:   map[ref]draftEntity{},
	}
}

// run adds steps to the draft. It splits them into transactions only if the real write would.
func (d *draft) run(ctx context.Context, steps []step) error {
	d.steps = append(d.steps, steps...)
	err := d.writer.store.View(func(txn snapshot) error { return d.transact(txn, sequence(steps)) })
	if !needsParts(err) {
		return err
	}
	return d.runInParts(ctx, steps)
}

func (d *draft) runInParts(ctx context.Context, steps []step) error {
	d.split = true
	return d.writer.store.View(func(txn snapshot) error {
		_, err := inParts(steps, nil, func(part step, _ bool) error {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			return d.transact(txn, part)
		})
		return err
	})
}

// transact adds one transaction to the draft, unless the transaction fails.
func (d *draft) transact(txn snapshot, run step) error {
	store := d.writer.store
	var t *tx
	err := store.DryRun(txn, d.writes, func(inner *crdt.Tx) error {
		t = store.newTx(inner)
		return d.writer.options.Author.runs(run)(t)
	})
	if err != nil {
		return err
	}
	d.latest = nil
	d.keepsBranches = d.keepsBranches || t.keepsBranches
	for _, r := range t.Changed() {
		if isDevice(r) {
			if err := d.noteDevice(t, r); err != nil {
				return err
			}
			continue
		}
		if r.Kind() == kindRemoval { // nothing reads it, and there is one for each removed device
			continue
		}
		e, known := d.others[r]
		if !known {
			e.before = t.Before(r)
		}
		e.after = t.Stored(r)
		d.others[r] = e
	}
	return nil
}

// noteDevice records a device that a finished transaction has changed.
func (d *draft) noteDevice(t *tx, r ref) (err error) {
	was, is := t.Before(r), t.Stored(r)
	device := d.byRef[r]
	if device == nil {
		device = &draftDevice{ref: r}
		if key := keyOf(was); key != (model.Key{}) {
			device.Before, _ = d.writer.store.DeviceRecord(key) // nil if the device was removed meanwhile
		}
		if len(was.Cells) > 0 { // also of a removed device, which may have left a block
			device.before = was.Encode()
		}
		d.byRef[r] = device
		d.devices = append(d.devices, device)
	}
	if router := t.routers[r]; router != nil {
		device.router = router
	}
	device.After = nil
	if keyOf(is) == (model.Key{}) {
		return nil
	}
	device.After = new(claimedDevice(r, is))
	for _, a := range device.After.Addresses {
		if claimOf(was, a) == nil {
			device.gained = append(device.gained, a)
		}
	}
	if device.Before == nil || !slices.Equal(device.After.Addresses, device.Before.Addresses) {
		device.After.Addresses, err = keptAddresses(t, *device.After)
	}
	return err
}

// check implements [Writer.checkingResult]. It reads only what the draft has changed, because a split may have left
// duplicates elsewhere.
func (d *draft) check() error {
	if !d.checked {
		return nil
	}
	o, err := d.outcome()
	if err != nil {
		return err
	}
	err = d.writer.store.View(func(txn snapshot) error {
		for _, device := range d.devices {
			if err := device.checkUnique(d.writes.Over(txn)); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	return d.checkBranches(o)
}

// checkUnique returns an *ExistsError or an *AddressError if the device has got a name or an address that another device
// has too.
func (d *draftDevice) checkUnique(result source) error {
	if d.After == nil {
		return nil
	}
	if d.Before == nil || d.Before.Name != d.After.Name {
		other, err := otherHolder(result, nameKey(d.After.Name), d.After.ID)
		if err != nil {
			return err
		}
		if other != nil {
			return &ExistsError{Field: "name", Value: d.After.Name, ID: model.KeyString(keyOf(other))}
		}
	}
	for _, a := range d.gained {
		other, err := otherHolder(result, addressKey(a), d.After.ID)
		if err != nil {
			return err
		}
		if other != nil {
			return &AddressError{d.After.Name, a, fmt.Sprintf("is also assigned to %s", other.Value(fieldName))}
		}
	}
	return nil
}

// otherHolder returns a device that shares an index entry with the given device, or nil.
func otherHolder(s source, at []byte, id model.DeviceID) (*entity, error) {
	ids, err := readIndex(s, at)
	if err != nil || len(ids) < 2 || !slices.Contains(ids, id) {
		return nil, err
	}
	if ids[0] == id {
		return s.Entity(refOfDevice(ids[1]))
	}
	return s.Entity(refOfDevice(ids[0]))
}

// Renewed returns what the change would leave now, after other changes. It fails if one of them has changed an entity
// that the change writes too, other than a device, because the plan for that entity may no longer be right.
func (o *Outcome) Renewed(ctx context.Context) (*Outcome, error) {
	d := o.draft
	err := d.writer.store.View(func(txn snapshot) error {
		for r, e := range d.others {
			if kindOf(r).silent {
				continue
			}
			now, err := txn.Entity(r)
			if err != nil {
				return err
			}
			if !bytes.Equal(now.Encode(), e.before.Encode()) {
				return fault.Errorf(fault.Unavailable, "nothing was changed; try again",
					"%s %s was changed meanwhile", r.Kind(), publicRef(r).ID)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return d.writer.Evaluate(ctx, func(w Writer) error {
		w.checksResult = d.checked
		return w.updateAll(ctx, d.steps)
	})
}

// Write makes the change, by running the steps of the dry run again. They notice a concurrent write, and may then fail
// with the errors of the Writer's methods. A value that such a method has returned is that of the dry run.
func (o *Outcome) Write(ctx context.Context) error {
	d := o.draft
	w := d.writer
	w.split = d.split
	if !slices.ContainsFunc(d.devices, (*draftDevice).changesRouter) {
		return d.write(ctx, w)
	}
	// No transaction can check the claims of branches. Of two requests for one network, only one must succeed.
	select {
	case w.store.branches.writing <- struct{}{}:
		defer func() { <-w.store.branches.writing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if w.store.branches.table.Load() != d.branches {
		_, err := w.Evaluate(ctx, func(w Writer) error { return w.checkingResult().updateAll(ctx, d.steps) })
		if err != nil {
			return err
		}
	}
	return d.write(ctx, w)
}
