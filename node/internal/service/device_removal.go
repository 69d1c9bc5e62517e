package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/network"
)

// RemoveDevice implements [api.RemoveDevice].
func (s *Service) RemoveDevice(ctx context.Context, ref string) error {
	d, err := s.findOnce(ctx, ref)
	if err == nil {
		err = s.takeDevices(ctx, []cluster.Device{d})
	}
	return deviceError(ref, done(err))
}

// RemoveDevices implements [api.RemoveDevices].
func (s *Service) RemoveDevices(ctx context.Context, r api.DeviceRemoval) (api.Affected, error) {
	devices, err := s.selectDevices(ctx, r.DeviceSelection)
	if err != nil {
		return api.Affected{}, s.unlessRepeated(ctx, err)
	}
	ctx, end := s.trackProgress(withDryRun(ctx, r.DryRun), len(devices))
	defer end()
	if !r.Force { // an expectation must never make it impossible to revoke access
		unlock, err := s.lockRules(ctx)
		if err != nil {
			return api.Affected{}, err
		}
		defer unlock()
		if err := s.checkRemoval(ctx, devices); err != nil {
			return api.Affected{}, err
		}
	}
	return s.affected(devices, r.DryRun), selectionError(done(s.takeDevices(ctx, devices)))
}

// checkRemoval makes the checks that [api.RemoveDevices] describes. The caller must hold s.changingRules.
func (s *Service) checkRemoval(ctx context.Context, devices []cluster.Device) error {
	const hint = "nothing was changed; remove the expectation first, or add --force"
	if err := checkCallerStays(ctx, devices, hintLeaveOut); err != nil {
		return err
	}
	before, err := s.rules()
	if err != nil {
		return err
	}
	gone := make([]cluster.Device, len(devices))
	for i, d := range devices {
		gone[i] = cluster.Device{Key: d.Key, Networks: []cluster.BranchNetwork{}}
	}
	state := withDevices(before.RuleState, gone)
	if len(state.Expectations) > 0 {
		after := state.Compile()
		if breach, ok := errors.AsType[*api.Error](newBreach(before, after)); ok {
			return api.Errorf(api.Invalid, hint, "%s", breach.Message)
		}
		for _, e := range before.Expectations { // without flows an expectation is not broken, but no longer tests anything
			if e.Expect == cluster.Allow && len(after.Test(e.From, e.To)) == 0 && len(before.Test(e.From, e.To)) > 0 {
				return api.Errorf(api.Invalid, hint, "%s would break: its source or destination would no longer exist", ruleText(before, e))
			}
		}
	}
	state.Expectations = nil // only the check for a lock-out remains
	return s.checkExpectations(ctx, false, func(network.RuleState) network.RuleState { return state })
}

// takeDevices removes devices, and remembers them for RestoreDevices if they are few enough.
func (s *Service) takeDevices(ctx context.Context, devices []cluster.Device) error {
	keys := make([]cluster.Key, len(devices))
	for i, d := range devices {
		keys[i] = d.Key
	}
	removed, err := s.store.TakeDevices(once(ctx), keys)
	if err != nil || cluster.IsDryRun(ctx) {
		return err
	}
	if len(removed) > maxRemoved {
		s.log.Info("devices removed", "count", len(removed))
		return nil
	}
	for _, d := range removed {
		s.removed.add(d, s.cfg.Now())
		s.log.Info("device removed", "device", d.Name)
	}
	return nil
}

const _ = uint64(cluster.UndoTime - api.UndoTime) // the store must keep a tombstone as long as the removal can be undone

// maxRemoved is how many removed devices a gateway remembers. The oldest are forgotten first.
const maxRemoved = api.MaxUndo

// removedDevices holds the devices removed on this gateway within [api.UndoTime]. It is in memory only, so that the preshared
// key of a removed device does not stay on disk. The zero value is empty.
type removedDevices struct {
	mu  sync.Mutex      // guards the slice below
	all []removedDevice // the newest first
}

type removedDevice struct {
	cluster.RemovedDevice
	at time.Time
}

func (r *removedDevices) add(d cluster.RemovedDevice, now time.Time) {
	r.forget(d.Key)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = slices.Insert(r.all[:min(len(r.all), maxRemoved-1)], 0, removedDevice{d, now})
}

func (r *removedDevices) forget(key cluster.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = slices.DeleteFunc(r.all, func(d removedDevice) bool { return d.Key == key })
}

// recent returns the devices that can be restored, the newest first.
func (r *removedDevices) recent(now time.Time) []removedDevice {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expire(now)
	return slices.Clone(r.all)
}

// expire forgets the devices that can no longer be restored. The caller must hold r.mu.
func (r *removedDevices) expire(now time.Time) {
	r.all = slices.DeleteFunc(r.all, func(d removedDevice) bool { return now.Sub(d.at) > api.UndoTime })
}

// find returns the most recently removed device whose name or key is ref.
func (r *removedDevices) find(ref string, now time.Time) (cluster.RemovedDevice, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expire(now)
	key, err := cluster.ParseKey(ref)
	for _, d := range r.all {
		if d.Name == ref || (err == nil && d.Key == key) {
			return d.RemovedDevice, true
		}
	}
	return cluster.RemovedDevice{}, false
}

const hintRestore = "only the gateway that removed it can restore it, and not after a restart; `gatemesh device add` makes a new one"

// findRemoved is like [removedDevices.find], but returns an API error.
func (s *Service) findRemoved(ref string) (cluster.RemovedDevice, error) {
	d, ok := s.removed.find(ref, s.cfg.Now())
	if !ok {
		return d, api.Errorf(api.NotFound, hintRestore,
			"no device called %.64q was removed at this gateway in the last %.0f minutes", ref, api.UndoTime.Minutes())
	}
	return d, nil
}

// RestoreDevice implements [api.RestoreDevice].
func (s *Service) RestoreDevice(ctx context.Context, ref string) (api.Device, error) {
	d, err := s.findRemoved(ref)
	if err == nil {
		_, err = s.restoreDevices(ctx, []cluster.RemovedDevice{d})
	}
	if err != nil {
		return api.Device{}, err
	}
	return s.ShowDevice(ctx, cluster.KeyString(d.Key))
}

// RestoreDevices implements [api.RestoreDevices].
func (s *Service) RestoreDevices(ctx context.Context, r api.DeviceRestoration) (api.Affected, error) {
	if len(r.Devices) == 0 {
		return api.Affected{}, api.Errorf(api.Invalid, "give names, patterns or tag:NAME", "no device is selected")
	}
	recent, names := s.removed.recent(s.cfg.Now()), map[string]bool{}
	var newest []*cluster.DeviceRecord // of each name
	for _, d := range recent {
		if !names[d.Name] {
			names[d.Name], newest = true, append(newest, &cluster.DeviceRecord{Device: d.Device})
		}
	}
	noun := fmt.Sprintf("device that was removed in the last %.0f minutes", api.UndoTime.Minutes())
	keys, err := resolveRefs(r.Devices, newest, noun, hintRestore, func(ref string) (cluster.Key, error) {
		d, err := s.findRemoved(ref)
		return d.Key, err
	})
	if err != nil {
		return api.Affected{}, s.unlessRepeated(ctx, err)
	}
	var removed []cluster.RemovedDevice
	for _, d := range recent {
		if keys[d.Key] {
			removed = append(removed, d.RemovedDevice)
		}
	}
	slices.SortFunc(removed, func(a, b cluster.RemovedDevice) int { return cmp.Compare(a.Name, b.Name) })
	return s.restoreDevices(withDryRun(ctx, r.DryRun), removed)
}

func (s *Service) restoreDevices(ctx context.Context, removed []cluster.RemovedDevice) (api.Affected, error) {
	devices := make([]cluster.Device, len(removed))
	for i, d := range removed {
		devices[i] = d.Device
	}
	err := s.changingDevices(ctx, true, devices, func() error { return done(s.store.RestoreDevices(once(ctx), removed)) })
	if refused, ok := errors.AsType[*cluster.BatchError](err); ok {
		return api.Affected{}, restoreError(devices[refused.Index].Name, refused.Err)
	}
	if err != nil || cluster.IsDryRun(ctx) {
		return s.affected(devices, true), deviceError("", err)
	}
	for _, d := range devices {
		s.removed.forget(d.Key)
		s.log.Info("device restored", "device", d.Name)
	}
	return s.affected(devices, false), nil
}

func restoreError(name string, err error) error {
	if exists, ok := errors.AsType[*cluster.ExistsError](err); ok {
		return api.Errorf(api.Exists, "`gatemesh device show "+exists.ID+"` shows it",
			"cannot restore %s: another device has its %s now", name, exists.Field)
	}
	if address, ok := errors.AsType[*cluster.AddressError](err); ok {
		return api.Errorf(api.Exists, "`gatemesh device add` makes a new device, with a new file",
			"cannot restore %s: its address %s %s", name, address.Address, address.Reason)
	}
	return deviceError(name, err)
}
