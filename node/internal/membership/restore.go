package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/problem"
)

// readmitPause is the longest time that a restored gateway waits before it retries the members listed in its backup.
const readmitPause = 5 * time.Second

// checkRestoreComplete returns an error if a restore into the data directory was interrupted. It is called only if the
// gateway is not a member. A complete restore makes the gateway a member, so any recorded restore must be incomplete.
func (m *Manager) checkRestoreComplete() error {
	if m.cfg.Dir.State().Restored != "" {
		return fault.Hintf("empty the directory, and restore the backup again",
			"a restore into %s was interrupted", m.cfg.Data)
	}
	return nil
}

// readmitAfterRestore runs after this gateway was restored from a backup. If the cluster has other members, it asks one
// of them to admit this gateway again. The gateway proves the cluster key like a newcomer and receives the changes made
// since the backup. Until it is admitted, the gateway serves devices alone. The result alone reports that no member was
// left to ask.
func (m *Manager) readmitAfterRestore(ctx context.Context) (alone bool, err error) {
	if s := m.cfg.Dir.State(); s.Restored == "" || s.Alive.Removed {
		return false, nil
	}
	// read now: gateways that join here later are unknown to the old cluster
	addrs := m.KnownAddresses()
	ids := m.unlinkedMembers()
	m.log.Info("restored from a backup; contacting the cluster's members", "addresses", len(addrs))
	isMember := func(n gateway.ID) bool { return !m.store.Departed(n) }
	began := time.Now()
	old, _ := m.store.Gateway(m.cfg.Dir.State().Replace) // a gateway without a record has no address
	member, err := m.enter(ctx, entry{
		members: func(ctx context.Context) ([]joinTarget, error) {
			if !m.cfg.Dir.State().MayBeAdmitted { // else links could spread the removal unchecked
				m.replaceUnadmitted(ctx, time.Since(began))
			}
			if allReplaced := len(ids) > 0 && !slices.ContainsFunc(ids, isMember); allReplaced || len(addrs) == 0 {
				return nil, nil
			}
			// The old gateway is asked first, because it knows best whether it is alive.
			others := slices.DeleteFunc(append(m.findOnLAN(ctx, ids), addrs...), func(a netip.AddrPort) bool {
				return slices.Contains(old.Mesh, a)
			})
			return targetsAt(slices.Concat(old.Mesh, others)), nil
		},
		ask:      m.askForReadmission,
		election: winsIfAlone,
		giveUp:   mustAct,
		maxPause: readmitPause,
		hint:     "this restored gateway serves devices alone meanwhile; if the cluster key was replaced since the backup, " + JoinAgainHint,
	})
	if alive, ok := errors.AsType[*mesh.AliveError](err); ok {
		// Never ask again: the next request could fall into a restart of that gateway, and be granted.
		m.log.Error("the cluster refuses this restored gateway, which has removed a gateway that is alive",
			"gateway", alive.Name)
		m.staysOut.Store(true)
		record := datadir.Alive{Name: alive.Name, At: m.cfg.Now(), Removed: true}
		return false, m.cfg.Dir.Apply(datadir.RecordAlive(record), datadir.FinishReplace)
	}
	if err != nil {
		return false, nil // the gateway is being stopped
	}
	if member.addr.IsValid() {
		m.log.Info("admitted by a member that the backup lists", "addr", member.addr)
		m.mesh.Connect([]netip.AddrPort{member.addr})
	}
	return !member.addr.IsValid(), m.cfg.Dir.Apply(datadir.FinishRestore)
}

// CheckNotRestored returns an error if this gateway's data is that of a backup, and a member other than the given one
// may have newer data. A renewal would then replace the newer data, revocations included.
func (m *Manager) CheckNotRestored(except gateway.ID) error {
	if m.cfg.Dir.State().Restored == "" ||
		!slices.ContainsFunc(m.unlinkedMembers(), func(n gateway.ID) bool { return n != except }) {
		return nil
	}
	return fault.Errorf(fault.Unavailable,
		"run this at another member; if all others are gone, first run `gatemesh gateway remove` for each",
		"this gateway was restored from a backup and has reached no member yet, so its old data would replace theirs")
}

// findOnLAN returns the addresses at which the given gateways announce themselves now.
func (m *Manager) findOnLAN(ctx context.Context, ids []gateway.ID) (addrs []netip.AddrPort) {
	seen, _ := m.ScanLAN(ctx, lanScan) // watchLAN logs the same error
	for _, g := range seen {
		if g.Ours && slices.Contains(ids, g.ID) && len(addrs) < maxResolved {
			addrs = append(addrs, g.Addr)
		}
	}
	return addrs
}

// askForReadmission asks members of the restored cluster to admit this gateway, and merges their data. An answer
// can be lost, so State.MayBeAdmitted is set before each request. It is cleared again if all requests were refused.
func (m *Manager) askForReadmission(ctx context.Context, targets []joinTarget) ([]error, error) {
	key, err := m.ClusterKey()
	if err != nil {
		return nil, err
	}
	removed := slices.Collect(maps.Keys(m.store.Removals()))
	mayBeAdmitted := m.cfg.Dir.State().MayBeAdmitted
	var unrefused atomic.Int32 // the number of requests that were sent, and not refused
	var admitted atomic.Bool
	req := joinRequest{
		identity: m.cfg.Identity,
		secret:   joinSecret{key: &key},
		removed:  removed[:min(len(removed), mesh.MaxRemoved)],
		store:    m.store,
		check:    m.cluster.checkSame,
		asking: func() error {
			unrefused.Add(1)
			return m.cfg.Dir.Apply(datadir.SetMayBeAdmitted(true))
		},
		chosen: func([]byte) error {
			admitted.Store(true)
			return nil
		},
	}
	results := m.askMembers(ctx, req, targets)
	if i := slices.IndexFunc(results, func(err error) bool { return errors.Is(err, mesh.ErrWrongKey) }); i >= 0 {
		m.otherKeyAt.Store(&targets[i].addr)
	}
	for _, err := range results {
		if isRefusal(err) {
			unrefused.Add(-1)
		}
	}
	if mayBeAdmitted || admitted.Load() || unrefused.Load() > 0 {
		return results, nil
	}
	return results, m.cfg.Dir.Apply(datadir.SetMayBeAdmitted(false))
}

// JoinAgainHint is the advice for a gateway that its cluster does not take back.
const JoinAgainHint = "run `gatemesh gateway reset` here, and start this gateway with the current cluster key or a join token"

// CheckRestored reports a restored gateway whose backup is older than the cluster's keys. A refusal of the key is not
// authenticated, so the problem has no effect on the gateway.
func (m *Manager) CheckRestored() []api.Check {
	if m.Phase() != datadir.Restored {
		return nil
	}
	if m.store.CheckEntered() != nil {
		return []api.Check{
			problem.BackupOutdated.New("the cluster has replaced all keys since this gateway's backup was made",
				JoinAgainHint),
		}
	}
	if at := m.otherKeyAt.Load(); at != nil {
		return []api.Check{problem.BackupOutdated.New(
			fmt.Sprintf("the gateway at %s refuses the cluster key of this gateway's backup", at),
			"if that gateway is a member of this cluster, "+JoinAgainHint)}
	}
	return nil
}

// AdmitSelf makes the holder of identity a member of the cluster whose data is in the store. Other members accept it
// only after it has proven the cluster key to one of them.
func AdmitSelf(
	ctx context.Context, store *cluster.Store, identity ed25519.PrivateKey, name string, now time.Time,
) error {
	public := identity.Public().(ed25519.PublicKey)
	err := store.Admit(ctx, cluster.Admission{Key: public, Name: name, Sponsor: gateway.IDOf(public), At: now})
	if err != nil {
		return fmt.Errorf("admit restored gateway: %w", err)
	}
	return nil
}
