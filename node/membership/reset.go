package membership

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// ErrReset says that the gateway has given up its cluster. The caller opens the same data directory again, without any
// flags about the cluster.
var ErrReset = errors.New("the gateway was reset")

// ErrLeft says that the gateway has left its cluster and is to stay stopped. At its next start it is a new gateway.
var ErrLeft = errors.New("the gateway has left its cluster")

// Phase says what is pending of this gateway's membership.
func (m *Manager) Phase() datadir.Phase { return m.cfg.Dir.State().Phase() }

// Outcome says how to go on after the gateway was stopped: ErrReset, ErrLeft, or nil if it is still a member.
func (m *Manager) Outcome() error {
	switch r := m.cfg.Dir.State().Reset; {
	case r == nil:
		return nil
	case r.Target == (datadir.Target{}) && !r.Revert:
		return ErrLeft
	}
	return ErrReset
}

// Reset takes this gateway out of its cluster for good, and returns the directory where its old data will be. The caller
// stops the gateway then. If the process ends before that, the next start continues all the same.
func (m *Manager) Reset(ctx context.Context) (saved string, err error) { return m.leave(ctx, "") }

// savedAtStop is the directory with what an ephemeral gateway was before its last stop.
const savedAtStop = "before-last-stop"

// ResetAtStop is Reset for an ephemeral gateway whose changes another gateway has. Its old data replaces that of the
// previous stop.
func (m *Manager) ResetAtStop(ctx context.Context) error {
	if err := os.RemoveAll(filepath.Join(m.cfg.Data, savedAtStop)); err != nil {
		return fmt.Errorf("remove the data of the previous stop: %w", err)
	}
	_, err := m.leave(ctx, savedAtStop)
	return err
}

// leave is Reset with the name of the directory for the old data; "": a new name.
func (m *Manager) leave(ctx context.Context, name string) (saved string, err error) {
	seed, _ := datadir.NewSeed()
	if saved, err = m.scheduleReset(datadir.Reset{Saved: name, Seed: seed}, nil); err != nil {
		return "", err
	}
	if err := m.store.Leave(context.WithoutCancel(ctx)); err != nil && !errors.Is(err, cluster.ErrNotFound) {
		m.log.Error("could not tell the others that this gateway leaves; remove it there", "err", err)
	}
	return saved, nil
}

// errLeaving is why the store refuses changes once a reset is scheduled: they would be lost.
var errLeaving = &cluster.ReadOnlyReason{
	Reason: "this gateway is leaving its cluster and refuses changes",
	Advice: "make the change at another gateway",
}

// scheduleReset writes down what the next start does with the data directory, because a reset needs the store closed. It
// returns the directory where the old data will be, which it chooses unless r names one. The caller stops the
// gateway. Only one reset can be scheduled.
//
// check, unless nil, is called when the store refuses changes already. If it returns an error, nothing is scheduled.
func (m *Manager) scheduleReset(r datadir.Reset, check func() error) (saved string, err error) {
	busy := api.Errorf(api.Unavailable, "wait until it has ended", "the gateway is leaving its cluster already")
	if !m.resetMu.TryLock() {
		return "", busy
	}
	defer m.resetMu.Unlock()
	if m.cfg.Dir.State().Reset != nil {
		return "", busy
	}
	if r.Saved == "" {
		r.Saved = m.cfg.Dir.SavedName(m.cfg.Now())
	}
	m.store.ReplaceReadOnlyReason(errLeaving) // errEvicted may be set and cleared meanwhile
	if check != nil {
		err = check()
	}
	if err == nil {
		err = m.cfg.Dir.Apply(datadir.BeginReset(r))
	}
	if err != nil {
		m.store.ClearReadOnly(errLeaving)
		return "", err
	}
	return filepath.Join(m.cfg.Data, r.Saved), nil
}

// cancelReset takes back what scheduleReset has scheduled.
func (m *Manager) cancelReset() error {
	m.resetMu.Lock()
	defer m.resetMu.Unlock()
	if err := m.cfg.Dir.Apply(datadir.CancelReset); err != nil {
		return err
	}
	m.store.ClearReadOnly(errLeaving)
	return nil
}

// countCommittedDevices returns the number of devices after all writes that have begun.
func (m *Manager) countCommittedDevices(ctx context.Context) (int, error) {
	if err := m.store.Barrier(ctx); err != nil {
		return 0, fmt.Errorf("count devices: %w", err)
	}
	return m.store.CountDevices(), nil
}
