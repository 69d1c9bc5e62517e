package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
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

// errNoKey means that no cluster key is valid. The members generate a new key as soon as they notice.
var errNoKey = fault.Errorf(fault.Unavailable,
	"try again in a minute, or create a key with `gatemesh key rotate cluster`",
	"no cluster key is valid")

// clusterKeys returns the valid cluster keys, the newest first. It returns at least one key, or an error such as
// errNoKey.
func (m *Manager) clusterKeys() ([][32]byte, error) {
	r := m.store.Keyring()
	keys := secretsOf(r.ClusterKeys())
	if len(keys) == 0 {
		return nil, errNoKey
	}
	return keys, nil
}

// ClusterKey returns the newest valid cluster key.
func (m *Manager) ClusterKey() (ClusterKey, error) {
	keys, err := m.clusterKeys()
	if err != nil {
		return ClusterKey{}, err
	}
	return keys[0], nil
}

func secretsOf(keys []cluster.SharedKey) [][32]byte {
	out := make([][32]byte, len(keys))
	for i, k := range keys {
		out[i] = k.Secret
	}
	return out
}

// checkKeyFlag returns an error if --key never was a key of this cluster. A replaced key only causes a warning. So does
// any key if there are other members, because they may have made that key while this gateway was away.
func (m *Manager) checkKeyFlag() error {
	if m.cfg.Key == nil {
		return nil
	}
	r := m.store.Keyring()
	id := cluster.KeyIDOf(cluster.JoinKey, *m.cfg.Key)
	if slices.ContainsFunc(r.Keys, func(k cluster.SharedKey) bool { return k.ID == id }) {
		return nil
	}
	_, was := r.Former[id]
	if !was && r.MayHavePruned(cluster.JoinKey) {
		m.log.Warn("--key is ignored: it is older than the keys that this cluster remembers, or belongs to another cluster",
			"hint", "`gatemesh key show` prints the current one")
		return nil
	}
	if was {
		m.log.Warn("--key is an old key of this cluster; gateways cannot join with it",
			"hint", "`gatemesh key show` prints the current one")
		return nil
	}
	if len(m.store.Admissions()) > 1 {
		m.log.Warn("--key is ignored: it is newer than this gateway's data, or belongs to another cluster",
			"hint", "to move this gateway to another cluster, run `gatemesh gateway reset` first")
		return nil
	}
	return fault.Hintf("omit --key; to start a gateway of a different cluster, use another --data directory",
		"this gateway is in a cluster with another key")
}

// GossipKeys returns the gossip keys. The first key encrypts outgoing gossip.
func (m *Manager) GossipKeys() ([][32]byte, error) {
	r := m.store.Keyring()
	keys := r.Of(cluster.GossipKey)
	if len(keys) == 0 {
		return nil, errors.New("this cluster has no gossip key")
	}
	// Do not encrypt with the newest key: other members may not have it yet.
	return inUseFirst(keys, r.Status[m.self][cluster.GossipKey].Uses), nil
}

// inUseFirst returns the secrets of keys, newest first, except that the key with the given ID is moved to the front. If
// there is no such key, the oldest key is moved to the front instead. The list of keys must not be empty.
func inUseFirst(keys []cluster.SharedKey, id cluster.KeyID) [][32]byte {
	out := secretsOf(keys)
	i := slices.IndexFunc(keys, func(k cluster.SharedKey) bool { return k.ID == id })
	if i < 0 {
		i = len(keys) - 1
	}
	use := out[i]
	return slices.Insert(slices.Delete(out, i, i+1), 0, use)
}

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

// blockEvicted disconnects the members that were evicted, removed or forgotten.
func (m *Manager) blockEvicted() {
	evictions := m.store.Evictions()
	ids := make([]gateway.ID, len(evictions))
	for i, v := range evictions {
		ids[i] = v.Node
	}
	for n := range m.store.Removals() {
		ids = append(ids, n)
	}
	m.mesh.Block(append(ids, m.store.Forgotten()...)...)
}
