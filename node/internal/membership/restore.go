package membership

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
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
// since the backup. Until it is admitted, the gateway serves devices alone.
func (m *Manager) readmitAfterRestore(ctx context.Context) error {
	if m.cfg.Dir.State().Restored == "" {
		return nil
	}
	// read now: gateways that join here later are unknown to the old cluster
	addrs, ids := m.KnownAddresses(), m.unlinkedMembers()
	m.log.Info("restored from a backup; contacting the cluster's members", "addresses", len(addrs))
	isMember := func(n gateway.ID) bool { return !m.store.Departed(n) }
	member, err := m.enter(ctx, entry{
		members: func(ctx context.Context) ([]joinTarget, error) {
			if allReplaced := len(ids) > 0 && !slices.ContainsFunc(ids, isMember); allReplaced || len(addrs) == 0 {
				return nil, nil
			}
			return targetsAt(append(m.findOnLAN(ctx, ids), addrs...)), nil
		},
		ask: m.askForReadmission, election: winsIfAlone, giveUp: never, maxPause: readmitPause,
		hint: "this restored gateway serves devices alone meanwhile; if the cluster key was replaced since the backup, " + JoinAgainHint,
	})
	if err != nil {
		return nil // the gateway is being stopped
	}
	if member.addr.IsValid() {
		m.log.Info("admitted by a member that the backup lists", "addr", member.addr)
		m.mesh.Connect([]netip.AddrPort{member.addr})
	}
	return m.cfg.Dir.Apply(datadir.FinishRestore)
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

// askForReadmission asks members of the restored cluster to admit this gateway, and merges their data.
func (m *Manager) askForReadmission(ctx context.Context, targets []joinTarget) ([]error, error) {
	key, err := m.ClusterKey()
	if err != nil {
		return nil, err
	}
	req := joinRequest{
		identity: m.cfg.Identity, secret: joinSecret{key: &key}, store: m.store, check: m.cluster.checkSame,
	}
	results := m.askMembers(ctx, req, targets)
	if i := slices.IndexFunc(results, func(err error) bool { return errors.Is(err, mesh.ErrWrongKey) }); i >= 0 {
		m.otherKeyAt.Store(&targets[i].addr)
	}
	return results, nil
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

// In a replacement, a new gateway takes over the name, public address, capacity, role, site and networks of a dead
// gateway, which is removed. It cannot take over the gateway key, which no other gateway and no backup has.

const (
	// replaceWait is how long a gateway must be absent before a newcomer replaces it. The newcomer needs this time to
	// find the other members.
	replaceWait = 10 * time.Second
	replacePoll = 250 * time.Millisecond
)

// inherit copies the settings of the replaced gateway (old) to the new gateway (own), except for settings that the new
// gateway has from flags. mergeThreeWay treats the copied settings as an administrator's changes, so they last until a
// flag changes. A public address that the replaced gateway detected automatically is not copied.
func inherit(own *model.Gateway, old model.Gateway) {
	if own.Applied == "" { // the new gateway has never started
		usual := Advertised{Capacity: DefaultCapacity}
		own.Applied, own.Format = lastApplied{Flags: usual, Wrote: usual}.String(), cluster.Format
	}
	flags, was := lastAppliedBy(*own).Flags, lastAppliedBy(old)
	if flags.Name == "" {
		own.Name = old.Name
	}
	if detected := was.Flags.Public == "" && old.Public == was.Wrote.Public; flags.Public == "" && !detected {
		own.Public = old.Public
	}
	if flags.Capacity == DefaultCapacity {
		own.Capacity = old.Capacity
	}
	if flags.Site == "" {
		own.Site = old.Site
	}
	own.Standby = own.Standby || old.Standby
}

// otherMembers returns the entries of the members other than self.
func otherMembers(store *cluster.Store, self gateway.ID) []model.Gateway {
	return slices.DeleteFunc(store.Members(), func(g model.Gateway) bool { return g.Node == self })
}

// findOther returns the member other than self whose name or ID is ref. Errors have a hint.
func findOther(store *cluster.Store, self gateway.ID, ref string) (model.Gateway, error) {
	all := otherMembers(store, self)
	g, err := cluster.MatchGateway(all, ref)
	if errors.Is(err, model.ErrNotFound) {
		var names []string
		for _, other := range all {
			names = append(names, api.OneLine(other.Name))
		}
		return g, fault.Errorf(fault.NotFound, "the gateways are: "+strings.Join(names, ", "),
			"there is no gateway %q to replace", ref)
	}
	return g, err
}

// Replace makes this gateway (self), which must be stopped, replace the member whose name or ID is ref. It returns that
// member's name.
func Replace(ctx context.Context, store *cluster.Store, self gateway.ID, ref string) (string, error) {
	old, err := findOther(store, self, ref)
	if err != nil {
		return "", err
	}
	return old.Name, store.ReplaceGateway(ctx, old.Node, inherit)
}

// FormerOnHost returns the name of another member that had the given host name or one of the given addresses. It
// returns "" unless exactly one member matches.
func FormerOnHost(store *cluster.Store, self gateway.ID, hostname string, addrs []netip.Addr) string {
	all := otherMembers(store, self)
	all = slices.DeleteFunc(all, func(g model.Gateway) bool {
		return (hostname == "" || g.Hostname != hostname) && !slices.ContainsFunc(g.Mesh, func(a netip.AddrPort) bool {
			return !a.Addr().IsLoopback() && slices.Contains(addrs, a.Addr())
		})
	})
	if len(all) != 1 {
		return ""
	}
	return all[0].Name
}

// ReplaceAtStart makes this gateway replace the member that Config.Replace names, unless that member turns out to be
// running. It acts only if the gateway joined the cluster during this start, because the --replace flag may remain in a
// service's settings. A failure is logged, and the gateway keeps running. Without Config.Replace, it only logs a member
// that seems to need replacing.
func (m *Manager) ReplaceAtStart(ctx context.Context) {
	if m.cfg.Replace == "" {
		m.suggestReplace(ctx)
		return
	}
	old, err := findOther(m.store, m.self, m.cfg.Replace)
	if !m.cluster.Joined {
		if err != nil {
			return // replaced at an earlier start
		}
		err = errors.New("--replace works only when a gateway first joins a cluster; reset this gateway and join again")
	}
	if err == nil {
		err = m.confirmDead(ctx, old.Node)
	}
	if err == nil {
		err = m.store.ReplaceGateway(cluster.WithActor(ctx, replaceActor), old.Node, inherit)
	}
	switch {
	case err == nil:
		m.log.Info("gateway replaced", "gateway", old.Name, "id", old.Node)
	case ctx.Err() == nil:
		m.log.Error("gateway not replaced", "gateway", m.cfg.Replace, "err", err)
	}
}

var replaceActor = cluster.Actor{Name: "up --replace"}

// confirmDead returns nil if this gateway has no link to a member for replaceWait, but is linked to others. Gossip does
// not count: it goes on reporting a dead gateway for a while.
func (m *Manager) confirmDead(ctx context.Context, id gateway.ID) error {
	for end := time.Now().Add(replaceWait); time.Now().Before(end); {
		if err := loop.Sleep(ctx, replacePoll); err != nil {
			return err
		}
		if m.cfg.Peers.Of(id).Linked() {
			return errors.New("the gateway to replace is alive")
		}
	}
	if len(m.cfg.Peers.View().Linked()) == 0 {
		return errors.New("this gateway reaches no member, and cannot tell whether the gateway to replace is dead")
	}
	return nil
}

// suggestReplace logs a dead member that had the name or address of this newcomer. The newcomer is then probably that
// gateway, rebuilt. It is not replaced unasked, because hosts at different sites may share a name and a private
// address.
func (m *Manager) suggestReplace(ctx context.Context) {
	if !m.cluster.Joined {
		return
	}
	others := otherMembers(m.store, m.self)
	for _, g := range others {
		alike := g.Name == cmp.Or(m.cfg.Flags.Name, m.defaultName()) || slices.Contains(g.Mesh, m.mesh.Addr())
		if alike && !g.Ephemeral && m.confirmDead(ctx, g.Node) == nil {
			m.log.Warn("a member with this gateway's name or address is down, and its networks stay with it",
				"gateway", g.Name,
				"hint", "if this host replaces it, run `gatemesh gateway reset --force` here, and join again with `--replace "+g.Name+"`")
			return
		}
	}
}

// replaceLostKey handles a store that belongs to another key than this gateway's. If Config.Replace names the store's
// gateway, this gateway takes its place, and goes on like a gateway that was restored from a backup.
func (m *Manager) replaceLostKey(ctx context.Context) error {
	s := m.cfg.Dir.State()
	filling := s.Join != nil || (s.Restored != "" && s.Member.IsZero())
	if m.cfg.Replace == "" || filling || s.Member == m.self || m.storeIsEmpty() {
		return nil
	}
	if _, member, err := LoadCluster(m.store, m.self); member || err != nil {
		return err
	}
	old, err := findOther(m.store, m.self, m.cfg.Replace)
	if err != nil {
		return err
	}
	_, ok, err := LoadCluster(m.store, old.Node)
	switch {
	case err != nil:
		return fmt.Errorf("read the cluster's settings: %w", err)
	case !ok:
		return errPartialJoin
	case !s.Member.IsZero() && old.Node != s.Member:
		return fault.Hintf("use --replace "+s.Member.String(), "the store belongs to gateway %s, not to %s",
			s.Member, old.Node)
	}
	if err := m.store.CheckEntered(); err != nil {
		return fault.Hintf("start with an empty data directory, the cluster key or a join token, and --replace "+m.cfg.Replace,
			"the store cannot be used with a new key: %w", err)
	}
	ctx = cluster.WithActor(ctx, replaceActor)
	if err := AdmitSelf(ctx, m.store, m.cfg.Identity, old.Name, m.cfg.Now()); err != nil {
		return err
	}
	if err := m.cfg.Dir.Apply(datadir.BeginRestore(m.cfg.Now()), datadir.FinishJoin(m.self)); err != nil {
		return err
	}
	m.log.Warn("this gateway has a new key, and takes the place of its former identity",
		"gateway", old.Name, "id", old.Node)
	return m.store.ReplaceGateway(ctx, old.Node, inherit)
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
