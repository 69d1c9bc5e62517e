package service

import (
	"context"
	"errors"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

const (
	// ephemeralLife is how long an ephemeral device is kept after its last session. While a gateway is unreachable, the device
	// may be connected there, so ephemeralLifeInDoubt applies instead.
	ephemeralLife        = 30 * time.Minute
	ephemeralLifeInDoubt = 24 * time.Hour
	ephemeralCheck       = time.Minute
	settleDelay          = time.Second // batches changes
)

// ephemeralWatch tracks when ephemeral devices were last connected.
type ephemeralWatch struct {
	lastSeen      map[cluster.Key]time.Time // last time each device may have been connected, or when tracking began
	gatewayMissed time.Time                 // last time that any gateway was unreachable
}

// enrolledLoop gives enrolled devices unique names and removes expired ephemeral devices, until ctx ends. Every gateway runs it
// with the same result. It sleeps while no device changes and none is ephemeral.
func (s *Service) enrolledLoop(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "enrolled device"})
	changed := loop.NewPending[cluster.Key]()
	s.store.Subscribe(func(refs []cluster.Ref) { changed.Add(cluster.DeviceKeys(refs)...) })
	keys := s.store.EnrolledDevices()
	watch := &ephemeralWatch{lastSeen: map[cluster.Key]time.Time{}}
	for {
		var failure error
		keys = slices.DeleteFunc(append(keys, changed.Take()...), func(k cluster.Key) bool { // keys that fail are retried
			err := s.reviewDevice(ctx, k, watch.lastSeen)
			if err != nil {
				failure = err
			}
			return err == nil
		})
		err := errors.Join(failure, s.removeEphemeral(ctx, watch))
		if err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) { // the store logs ErrReadOnly itself
			s.limitedLog.Warn("cannot rename or remove an enrolled device", "err", err)
		}
		var due <-chan time.Time
		if len(watch.lastSeen)+len(keys) > 0 {
			due = time.After(ephemeralCheck)
		}
		loop.Wait(ctx, changed.C, due)
		if loop.Sleep(ctx, settleDelay) != nil {
			return nil
		}
	}
}

// reviewDevice handles a changed device: it refunds the enrol key's use if the device was replaced, makes the name unique, and
// adds the device to lastSeen or removes it.
func (s *Service) reviewDevice(ctx context.Context, k cluster.Key, lastSeen map[cluster.Key]time.Time) error {
	d, err := s.store.Device(k)
	if errors.Is(err, cluster.ErrNotFound) {
		delete(lastSeen, k)
		s.enrolledHere.Delete(k)
		return nil
	} else if err != nil {
		return err
	}
	if id, ok := s.enrolledHere.Load(k); ok {
		replaced, err := s.store.RefundIfReplaced(ctx, id.(cluster.GrantID), k)
		if replaced { // even on error: a use must not be refunded twice
			s.enrolledHere.Delete(k)
		}
		if err != nil {
			return err
		}
	}
	// Keep a device that is disabled or has an expiry, because its client would enrol again after a removal.
	if _, known := lastSeen[k]; !d.Enrolment.Ephemeral || !d.Enabled || !d.Expires.IsZero() {
		delete(lastSeen, k)
	} else if !known {
		lastSeen[k] = time.Now()
	}
	return s.store.SettleName(ctx, d.Name)
}

// removeEphemeral removes the devices of w that have had no session for long enough.
func (s *Service) removeEphemeral(ctx context.Context, w *ephemeralWatch) error {
	if len(w.lastSeen) == 0 {
		return nil
	}
	gateways, err := s.fileGateways()
	if err != nil {
		return err
	}
	connected := func(k cluster.Key) bool {
		_, ok := s.sessions.ConnectedAt(k)
		return ok
	}
	for _, k := range w.observe(time.Now(), gateways, connected) {
		if err := s.store.RemoveDevice(ctx, k); err != nil && !errors.Is(err, cluster.ErrNotFound) {
			return err
		}
		delete(w.lastSeen, k)
		s.log.Info("ephemeral device removed", "id", cluster.KeyString(k))
	}
	return nil
}

// observe records which gateways are alive and which devices are connected, and returns the devices to remove. Idle time counts
// only while a majority of gateways is alive; otherwise this gateway may be partitioned.
func (w *ephemeralWatch) observe(now time.Time, gateways fileGateways, connected func(cluster.Key) bool) (remove []cluster.Key) {
	alive := 0
	for _, g := range gateways {
		if g.alive {
			alive++
		}
	}
	if alive < len(gateways) {
		w.gatewayMissed = now
	}
	for k, seen := range w.lastSeen {
		switch idle := now.Sub(seen); {
		case connected(k), 2*alive <= len(gateways):
			w.lastSeen[k] = now
		case idle >= ephemeralLifeInDoubt, idle >= ephemeralLife && now.Sub(w.gatewayMissed) >= ephemeralLife:
			remove = append(remove, k)
		}
	}
	return remove
}
