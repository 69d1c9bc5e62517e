package service

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// maxRemoved is how many removed devices a gateway remembers. The oldest are forgotten first.
const maxRemoved = 1000

// removedDevices holds the devices removed on this gateway within [api.UndoTime]. It is in memory only, so that the preshared
// key of a removed device does not stay on disk. The zero value is empty.
type removedDevices struct {
	mu  sync.Mutex      // guards all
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

// find returns the most recently removed device whose name or key is ref.
func (r *removedDevices) find(ref string, now time.Time) (cluster.RemovedDevice, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = slices.DeleteFunc(r.all, func(d removedDevice) bool { return now.Sub(d.at) > api.UndoTime })
	for _, d := range r.all {
		if d.Name == ref || cluster.KeyString(d.Key) == ref {
			return d.RemovedDevice, true
		}
	}
	return cluster.RemovedDevice{}, false
}

// RestoreDevice implements [api.RestoreDevice].
func (s *Service) RestoreDevice(ctx context.Context, ref string) (api.Device, error) {
	d, ok := s.removed.find(ref, s.cfg.Now())
	if !ok {
		return api.Device{}, api.Errorf(api.NotFound,
			"only the gateway that removed it can restore it, and not after a restart; `gatemesh device add` makes a new one",
			"no device called %.64q was removed at this gateway in the last %.0f minutes", ref, api.UndoTime.Minutes())
	}
	if err := s.checkPrivileges(ctx, func(p privileges) error { return p.mayGrantAccess("restore", d.Device) }); err != nil {
		return api.Device{}, err
	}
	var exists *cluster.ExistsError
	var address *cluster.AddressError
	switch err := done(s.store.RestoreDevice(once(ctx), d)); {
	case errors.As(err, &exists):
		return api.Device{}, api.Errorf(api.Exists, "`gatemesh device show "+exists.ID+"` shows it",
			"cannot restore %s: another device has its %s now", d.Name, exists.Field)
	case errors.As(err, &address):
		return api.Device{}, api.Errorf(api.Exists, "`gatemesh device add` makes a new device, with a new file",
			"cannot restore %s: its address %s %s", d.Name, address.Address, address.Reason)
	case err != nil:
		return api.Device{}, deviceError(ref, err)
	}
	s.removed.forget(d.Key)
	s.log.Info("device restored", "device", d.Name)
	return s.ShowDevice(ctx, cluster.KeyString(d.Key))
}
