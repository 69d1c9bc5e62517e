package cluster

import (
	"errors"
	"maps"
	"math"
	"reflect"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// Outcome is what a change would leave in the store. It is read from the entities that a dry run has written.
type Outcome struct {
	// State is the store after the change.
	State *State
	// Devices are the devices that the change adds, changes or removes, in no order.
	Devices []DeviceOutcome
	// Changed lists the other changed entities as subscribers would get them, but in no order.
	Changed []Ref
	// MayRevoke says that the change removes something other than a network, disables a rule, or changes a user or a
	// device. A device may get its first networks, though, and may be named by a rule.
	MayRevoke bool

	draft *draft
}

// DeviceOutcome is a device before and after a change. Neither may be modified.
type DeviceOutcome struct {
	Before *model.DeviceRecord // nil: the device is added
	After  *model.Device       // nil: the device is removed
}

// mayRevoke implements [Outcome.MayRevoke] for a device.
func (d DeviceOutcome) mayRevoke() bool {
	if d.Before == nil || d.After == nil {
		return d.Before != nil
	}
	after := *d.After
	after.RuleID = d.Before.RuleID
	after.Origin = d.Before.Origin
	if len(d.Before.Networks) == 0 {
		after.Networks = d.Before.Networks
	}
	return !reflect.DeepEqual(after, d.Before.Device)
}

// outcome returns what the steps so far leave.
func (d *draft) outcome() (*Outcome, error) {
	if d.latest != nil {
		return d.latest, nil
	}
	o := &Outcome{State: d.writer.store.State(), draft: d}
	o.State.writes = d.writes
	var changes []crdt.ChangedEntity
	for r, e := range d.others {
		changes = append(changes, crdt.ChangedEntity{Ref: r, Entity: e.after})
		if !kindOf(r).silent {
			o.Changed = append(o.Changed, publicRef(r))
		}
		o.MayRevoke = o.MayRevoke || kindOf(r).mayRevoke(e.before, e.after)
	}
	_, changesConfig := d.writes[string(metaConfigVersion)]
	if changesConfig {
		c := o.State.config.Load()
		o.State.config.Store(c.with(d.writes, changes, c.Epochs))
	}
	changesClaims := slices.ContainsFunc(d.devices, (*draftDevice).isRouter)
	if changesClaims {
		o.Devices = d.followPrimaries()
	}
	o.Devices = slices.Grow(o.Devices, len(d.devices))
	for _, device := range d.devices {
		if device.Before != nil || device.After != nil {
			o.Devices = append(o.Devices, device.DeviceOutcome)
		}
	}
	o.MayRevoke = o.MayRevoke || slices.ContainsFunc(o.Devices, DeviceOutcome.mayRevoke)
	if err := o.State.setDevices(o.Devices); err != nil {
		return nil, err
	}
	if changesClaims || (changesConfig && len(o.State.branches.all) > 0) {
		obstacles, err := o.State.branchObstacles()
		if err != nil {
			return nil, err
		}
		o.State.branches = settleBranches(claimsWith(d.writer.store, o.Devices), obstacles)
		o.Changed = append(o.Changed, Ref{Kind: KindBranch})
	}
	d.latest = o
	return o, nil
}

// Values of kind.mayRevoke.
func never(_, _ *entity) bool          { return false }
func always(_, _ *entity) bool         { return true }
func whenDeleted(was, is *entity) bool { return was.Alive() && !is.Alive() }

// isRouter reports whether the device is a branch or a standby, before or after the change.
func (d DeviceOutcome) isRouter() bool {
	if d.Before != nil && d.Before.IsRouter() {
		return true
	}
	return d.After != nil && d.After.IsRouter()
}

// keepsClaim reports whether the device exists before and after the change, with the same primary or networks.
func (d DeviceOutcome) keepsClaim() bool {
	if d.Before == nil || d.After == nil || d.Before.StandbyFor != d.After.StandbyFor {
		return false
	}
	return d.After.IsStandby() || slices.Equal(d.Before.Networks, d.After.Networks)
}

// claimsWith returns the stored claims of branches, with those of the given devices replaced.
func claimsWith(store *Store, devices []DeviceOutcome) []branchClaim {
	claims := store.branches.cloneClaims()
	for _, d := range devices {
		if d.Before != nil {
			delete(claims, d.Before.Key)
		}
	}
	for _, d := range devices {
		if d.After == nil || !d.After.IsRouter() {
			continue
		}
		since := uint64(math.MaxUint64) // a new claim is the youngest, even if another gateway's clock is ahead
		if d.keepsClaim() {
			since = d.Before.NetworksSince
		}
		claims[d.After.Key] = claimOfBranch(d.After, since)
	}
	return slices.Collect(maps.Values(claims))
}

// setDevices makes v answer for the keys that the devices have before and after a dry run.
func (v *State) setDevices(devices []DeviceOutcome) error {
	v.devices = make(map[model.Key]*model.Device, len(devices))
	for _, d := range devices {
		if d.After != nil {
			v.devices[d.After.Key] = d.After
		}
	}
	return v.store.View(func(txn snapshot) error {
		after := v.writes.Over(txn)
		for _, d := range devices {
			if d.Before == nil || v.devices[d.Before.Key] != nil {
				continue
			}
			v.devices[d.Before.Key] = nil
			r, e, err := deviceWithKey(after, d.Before.Key) // another device may have shared the key
			if errors.Is(err, model.ErrNotFound) {
				continue
			} else if err != nil {
				return err
			}
			other, err := deviceOf(after, r, e)
			if err != nil {
				return err
			}
			v.devices[other.Key] = &other
		}
		return nil
	})
}
