package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
)

// The gossip key and the cluster key can be rotated while the cluster runs. The valid keys are in the store. There is
// no leader: each member performs its own steps when they are due (cluster.NextRotationStep), and records which keys it
// accepts and uses. A member that was offline receives the current keys over its links, which depend on neither key.

// keyCheckInterval is how often the keys are checked when nothing has changed. The periodic check helps, for example,
// when the member responsible for the next step does not perform it.
const keyCheckInterval = 10 * time.Second

// rotateKeys takes the steps of key rotations that are due for this member.
func (m *Manager) rotateKeys(ctx context.Context) error {
	tick := time.NewTicker(keyCheckInterval)
	defer tick.Stop()
	for late := false; ; {
		due := tick.C
		if m.mesh.IsSingleGateway() { // use the aligned timer only when alone: members would all act at once
			due = loop.After(keyCheckInterval.Truncate(loop.Period))
		}
		if err := m.rotateStep(ctx, late); err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) {
			m.log.Warn("key rotation failed", "err", err)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-m.keysChanged:
			late = false
		case <-due:
			late = true
		}
	}
}

// rotateStep performs the next rotation step for each kind of key. Some steps are assigned to one member: the member
// that began the rotation, or the member with the lowest ID. The parameter late is true if the assigned member has
// already had time to act. In that case any member may perform the step.
func (m *Manager) rotateStep(ctx context.Context, late bool) error {
	members := slices.DeleteFunc(m.Members(), m.PresumedDead) // links need none of these keys, so nobody is locked out
	if !slices.Contains(members, m.self) {
		return nil
	}
	view := m.cfg.Peers.View()
	alive := func(id gateway.ID) bool { return id == m.self || view.Of(id).Alive() }
	if err := m.store.FinishEpoch(ctx, func(issuer gateway.ID) bool { return late && !alive(issuer) }); err != nil {
		return fmt.Errorf("undo changes since the theft: %w", err)
	}
	r := m.store.Keyring()
	if r.Awaiting {
		return nil // the keys are those of the old epoch, or half of the new one's
	}
	lowest := !slices.ContainsFunc(members, func(id gateway.ID) bool {
		return alive(id) && id.Compare(m.self) < 0
	})
	kinds := r.KindsToReplace()
	if len(kinds) > 0 && (lowest || late) && !m.Silenced() {
		if _, err := m.store.ReplaceUnsafeKeys(ctx); err != nil {
			return fmt.Errorf("generate new keys: %w", err)
		}
		m.log.Warn("replacing keys that an evicted gateway may know",
			"kinds", kinds, "without", m.absent(members, alive))
		r = m.store.Keyring()
	}
	if !r.Rotated() {
		return nil
	}
	status := map[cluster.KeyKind]cluster.KeyStatus{}
	var switched []cluster.KeyKind
	var remove []cluster.SharedKey
	if lowest || late {
		remove = append(remove, r.Undeleted...)
	}
	for _, kind := range cluster.KeyKinds {
		step := cluster.NextRotationStep(&r, kind, m.self, members, alive)
		if len(step.Accept) == 0 {
			continue
		}
		if kind == cluster.GossipKey {
			if err := m.mesh.SetGossipKeys(inUseFirst(step.Accept, step.Use)); err != nil {
				return err
			}
		}
		s := cluster.KeyStatus{Uses: step.Use}
		for _, k := range step.Accept {
			s.Accepts = append(s.Accepts, k.ID)
			mine := step.Accept[0].By == m.self || !alive(step.Accept[0].By)
			if slices.Contains(step.Remove, k.ID) && (mine || late) {
				remove = append(remove, k)
			}
		}
		status[kind] = s
		if r.Status[m.self][kind].Uses != s.Uses && s.Uses != step.Accept[len(step.Accept)-1].ID {
			switched = append(switched, kind)
		}
	}
	loop.Wake(m.announceChanged)
	if err := m.store.ReportKeys(ctx, status); err != nil {
		return fmt.Errorf("record which keys are in use: %w", err)
	}
	for _, kind := range switched {
		m.log.Info("key in use", "kind", kind, "key", status[kind].Uses)
		m.publishRotated("uses %s key %s", kind, status[kind].Uses)
	}
	if err := m.store.RemoveKeys(ctx, remove...); err != nil {
		return fmt.Errorf("remove keys: %w", err)
	}
	for _, k := range remove {
		m.log.Info("key removed", "kind", k.Kind, "key", k.ID)
		m.publishRotated("removed %s key %s", k.Kind, k.ID)
	}
	return nil
}

// absent returns the names of the members that are not alive.
func (m *Manager) absent(members []gateway.ID, alive func(gateway.ID) bool) (absent []string) {
	names := m.store.GatewayNames()
	for _, n := range members {
		if !alive(n) {
			absent = append(absent, cmp.Or(names[n], n.String()))
		}
	}
	return absent
}

func (m *Manager) publishRotated(format string, kind cluster.KeyKind, id cluster.KeyID) {
	m.cfg.Publish(api.Event{Kind: api.EventRotated, GatewayID: m.self.String(), Text: fmt.Sprintf(format, kind, id)})
}
