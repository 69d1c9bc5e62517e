package membership

import (
	"context"
	"errors"
	"fmt"

	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// A gateway that was adopted, was told to switch clusters, or merges into an older duplicate, has left its cluster before it
// has the data of the other one. Until then the join can be reverted: the old data is put back.

// revertibleTokenTimeout outlasts the token of an adoption or a login. Other tokens may be valid for weeks.
const revertibleTokenTimeout = boundTokenTTL + 2*maxClockSkew

// joinIsRevertible says whether the data directory is that of such a gateway.
func joinIsRevertible(dir *datadir.Dir) bool {
	j := dir.State().Join
	return j != nil && j.Revert != ""
}

// limitRevertibleJoin bounds how long such a gateway tries to join. Other joins have no limit.
func (m *Manager) limitRevertibleJoin(ctx context.Context) (context.Context, context.CancelFunc) {
	switch {
	case !joinIsRevertible(m.cfg.Dir):
		return ctx, func() {}
	case m.cfg.Token != nil:
		return context.WithTimeout(ctx, revertibleTokenTimeout)
	}
	return context.WithTimeout(ctx, duplicateJoinTimeout)
}

// revertJoin schedules that the old data is put back, and returns ErrReset. If the join cannot be reverted, or parts of
// the other cluster are stored already, it returns cause.
func (m *Manager) revertJoin(cause error) error {
	if !joinIsRevertible(m.cfg.Dir) || !m.storeIsEmpty() {
		return cause
	}
	m.log.Error("the adopting cluster refuses this gateway; it returns to its old cluster", "err", cause)
	why := datadir.Reverted{At: m.cfg.Now().UTC(), Reason: fmt.Sprintf("%.300s", api.HideSecrets(cause.Error()))}
	if errors.Is(cause, context.DeadlineExceeded) {
		why.Reason = "none of its gateways answered"
	}
	saved := m.cfg.Dir.State().Join.Revert
	if _, err := m.scheduleReset(datadir.Reset{Saved: saved, Revert: true, Reverted: why}, nil); err != nil {
		return errors.Join(cause, err)
	}
	return ErrReset
}

// CheckReverted warns for a day after a join was reverted.
func (m *Manager) CheckReverted() []api.Check {
	r := m.cfg.Dir.State().Reverted
	if r.Reason == "" || m.cfg.Now().Sub(r.At) > day {
		return nil
	}
	return []api.Check{{
		Name: "join", Result: api.Warn, Text: "this gateway could not join another cluster, and is back in its own: " + r.Reason,
		Hint: "try again; if `gatemesh gateway list` in the other cluster shows it, remove it there",
	}}
}

// checkFlagsOrWarn is checkFlags, but only warns if the gateway was adopted: then the flags may be about its old cluster.
func (m *Manager) checkFlagsOrWarn(c Cluster) error {
	err := m.checkFlags(c)
	if err == nil || m.cfg.Dir.State().Adopted == "" {
		return err
	}
	m.log.Warn("ignoring a flag for another cluster: this gateway was adopted by its present one", "err", err)
	return nil
}
