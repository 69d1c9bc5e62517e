package membership

import (
	"context"
	"errors"
	"fmt"

	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// A gateway that is adopted, rejoins another cluster or merges into an older duplicate leaves its old cluster before it has any
// data of the new cluster. Until that data arrives, the join can be reverted by restoring the old data.

// revertibleTokenTimeout exceeds the lifetime of an adoption or login token. Other tokens may be valid for weeks.
const revertibleTokenTimeout = boundTokenTTL + 2*maxClockSkew

// joinIsRevertible reports whether dir has a pending join that can be reverted.
func joinIsRevertible(dir *datadir.Dir) bool {
	j := dir.State().Join
	return j != nil && j.Revert != ""
}

// limitRevertibleJoin adds a timeout to ctx if the join is revertible. Other joins have no timeout.
func (m *Manager) limitRevertibleJoin(ctx context.Context) (context.Context, context.CancelFunc) {
	switch {
	case !joinIsRevertible(m.cfg.Dir):
		return ctx, func() {}
	case m.cfg.Token != nil:
		return context.WithTimeout(ctx, revertibleTokenTimeout)
	}
	return context.WithTimeout(ctx, duplicateJoinTimeout)
}

// revertJoin schedules a reset that restores the old data, and returns ErrReset. If the join is not revertible, or data of the
// new cluster is already stored, it returns cause.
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

// CheckReverted returns a warning for one day after a join was reverted.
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

// checkFlagsOrWarn is like checkFlags, but only logs a warning if the gateway was adopted, because the flags may then refer to
// its old cluster.
func (m *Manager) checkFlagsOrWarn(c Cluster) error {
	err := m.checkFlags(c)
	if err == nil || m.cfg.Dir.State().Adopted == "" {
		return err
	}
	m.log.Warn("ignoring a flag for another cluster: this gateway was adopted by its current cluster", "err", err)
	return nil
}
