package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
)

// The gossip key and the cluster key can be rotated while the cluster runs. The valid keys are in the store. There is
// no leader: each member performs its own steps when they are due (cluster.NextRotationStep), and records which keys it
// accepts and uses. A member that was offline receives the current keys over its links, which depend on neither key.

// keyCheckInterval is how often the keys are checked when nothing has changed. The periodic check helps, for example,
// when the member responsible for the next step does not perform it.
const keyCheckInterval = 10 * time.Second

// A keyRotator takes the steps of key rotations that are due for this member. Only one goroutine uses it.
type keyRotator struct {
	self  gateway.ID
	store *cluster.Store
	peers *peers.Tracker
	mesh  gossipMesh
	log   *slog.Logger

	wake        <-chan struct{}     // receives when keys, members or links have changed
	members     func() []gateway.ID // the members for which a rotation waits
	silenced    func() bool         // see [Manager.Silenced]
	keysChanged func()              // called when the valid keys may have changed
	publish     func(api.Event)
}

// gossipMesh is what a keyRotator needs of [mesh.Mesh].
type gossipMesh interface {
	IsSingleGateway() bool
	SetGossipKeys(keys [][32]byte) error
}

// run takes steps until ctx ends, and then returns nil. A step that fails is logged, and tried again.
func (r *keyRotator) run(ctx context.Context) error {
	tick := time.NewTicker(keyCheckInterval)
	defer tick.Stop()
	for late := false; ; {
		due := tick.C
		if r.mesh.IsSingleGateway() { // use the aligned timer only when alone: members would all act at once
			due = loop.After(keyCheckInterval.Truncate(loop.Period))
		}
		if err := r.step(ctx, late); err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) {
			r.log.Warn("key rotation failed", "err", err)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-r.wake:
			late = false
		case <-due:
			late = true
		}
	}
}

// step performs the next rotation step for each kind of key. Some steps are assigned to one member: the member that
// began the rotation, or the member with the lowest ID. The parameter late is true if the assigned member has already
// had time to act. In that case any member may perform the step.
func (r *keyRotator) step(ctx context.Context, late bool) error {
	members := r.members()
	if !slices.Contains(members, r.self) {
		return nil
	}
	view := r.peers.View()
	alive := func(id gateway.ID) bool { return id == r.self || view.Of(id).Alive() }
	if err := r.store.FinishEpoch(ctx, func(issuer gateway.ID) bool { return late && !alive(issuer) }); err != nil {
		return fmt.Errorf("undo changes since the theft: %w", err)
	}
	ring := r.store.Keyring()
	if ring.Awaiting {
		return nil // the store has the keys of the old epoch, or only some keys of the new epoch
	}
	lowest := !slices.ContainsFunc(members, func(id gateway.ID) bool {
		return alive(id) && id.Compare(r.self) < 0
	})
	kinds := ring.KindsToReplace()
	if len(kinds) > 0 && (lowest || late) && !r.silenced() {
		if _, err := r.store.ReplaceUnsafeKeys(ctx); err != nil {
			return fmt.Errorf("generate new keys: %w", err)
		}
		r.log.Warn("replacing keys that an evicted gateway may know",
			"kinds", kinds, "without", r.absent(members, alive))
		ring = r.store.Keyring()
	}
	if !ring.Rotated() {
		return nil
	}
	status := map[cluster.KeyKind]cluster.KeyStatus{}
	var switched []cluster.KeyKind
	var remove []cluster.SharedKey
	if lowest || late {
		remove = append(remove, ring.Undeleted...)
	}
	for _, kind := range cluster.KeyKinds {
		step := cluster.NextRotationStep(&ring, kind, r.self, members, alive)
		if len(step.Accept) == 0 {
			continue
		}
		if kind == cluster.GossipKey {
			if err := r.mesh.SetGossipKeys(inUseFirst(step.Accept, step.Use)); err != nil {
				return err
			}
		}
		s := cluster.KeyStatus{Uses: step.Use}
		for _, k := range step.Accept {
			s.Accepts = append(s.Accepts, k.ID)
			mine := step.Accept[0].By == r.self || !alive(step.Accept[0].By)
			if slices.Contains(step.Remove, k.ID) && (mine || late) {
				remove = append(remove, k)
			}
		}
		status[kind] = s
		if ring.Status[r.self][kind].Uses != s.Uses && s.Uses != step.Accept[len(step.Accept)-1].ID {
			switched = append(switched, kind)
		}
	}
	r.keysChanged()
	if err := r.store.ReportKeys(ctx, status); err != nil {
		return fmt.Errorf("record which keys are in use: %w", err)
	}
	for _, kind := range switched {
		r.log.Info("key in use", "kind", kind, "key", status[kind].Uses)
		r.publishRotated("uses %s key %s", kind, status[kind].Uses)
	}
	if err := r.store.RemoveKeys(ctx, remove...); err != nil {
		return fmt.Errorf("remove keys: %w", err)
	}
	for _, k := range remove {
		r.log.Info("key removed", "kind", k.Kind, "key", k.ID)
		r.publishRotated("removed %s key %s", k.Kind, k.ID)
	}
	return nil
}

// absent returns the names of the members that are not alive.
func (r *keyRotator) absent(members []gateway.ID, alive func(gateway.ID) bool) (absent []string) {
	names := r.store.GatewayNames()
	for _, n := range members {
		if !alive(n) {
			absent = append(absent, cmp.Or(names[n], n.String()))
		}
	}
	return absent
}

func (r *keyRotator) publishRotated(format string, kind cluster.KeyKind, id cluster.KeyID) {
	r.publish(api.Event{Kind: api.EventRotated, GatewayID: r.self.String(), Text: fmt.Sprintf(format, kind, id)})
}
