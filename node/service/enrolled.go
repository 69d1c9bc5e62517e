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
	// ephemeralLife is how long an ephemeral device stays after its last session. While a gateway is missing, the device may
	// be connected there, and stays for ephemeralLifeInDoubt.
	ephemeralLife        = 30 * time.Minute
	ephemeralLifeInDoubt = 24 * time.Hour
	ephemeralCheck       = time.Minute
	settleDelay          = time.Second // batches changes
)

// ephemeralWatch is what this process has seen of ephemeral devices.
type ephemeralWatch struct {
	lastSeen      map[cluster.Key]time.Time // when each may last have been connected, or else was first watched
	gatewayMissed time.Time                 // when a gateway was last not alive
}

// enrolledLoop gives enrolled devices distinct names, and removes ephemeral ones, until ctx ends. Every gateway does so, with
// the same result. It sleeps while no device changes and none is ephemeral.
func (s *Service) enrolledLoop(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "enrolled device"})
	changed := loop.NewPending[cluster.Key]()
	s.store.Subscribe(func(refs []cluster.Ref) { changed.Add(cluster.DeviceKeys(refs)...) })
	keys := s.store.EnrolledDevices()
	watch := &ephemeralWatch{lastSeen: map[cluster.Key]time.Time{}}
	for {
		var failure error
		keys = slices.DeleteFunc(append(keys, changed.Take()...), func(k cluster.Key) bool { // the rest is tried again
			err := s.reviewDevice(ctx, k, watch.lastSeen)
			if err != nil {
				failure = err
			}
			return err == nil
		})
		err := errors.Join(failure, s.removeEphemeral(ctx, watch))
		if err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) { // the store has logged that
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

// reviewDevice settles the name and the counted uses of a device that has changed, and notes in lastSeen whether it is to
// be watched.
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
		if replaced { // also after an error, since a use must not be refunded twice
			s.enrolledHere.Delete(k)
		}
		if err != nil {
			return err
		}
	}
	// A device that is disabled or has an expiry stays, since its client would otherwise enrol again.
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

// observe records which gateways are alive and which devices are connected, and returns the devices to remove. Idle time
// counts only while more than half of the gateways are alive: otherwise this gateway may be the one that is cut off.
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
