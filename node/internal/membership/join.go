package membership

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
)

const (
	joinTimeout    = 10 * time.Second // time allowed for a member to begin sending the configuration
	joinRetryPause = time.Second
	joinStagger    = 500 * time.Millisecond // delay before the next member is tried in parallel
	maxStagger     = 4 * time.Second        // maximum delay before the last member is tried
)

// joinOrCreate returns this gateway's cluster and the addresses of the members that it has reached. If the gateway is in no
// cluster, it joins or creates one.
//
//	is a member already ───────────────────────────────► that cluster, unless it is alone: see rejoinAtStart
//	--join gmt1-… ──► its members ─────────────────────► joined
//	 --user NAME ──► password at HOST ──► a token, as above
//	--join HOST ──► that member, until it answers ─────► joined
//	 --bootstrap-expect ──► all new, and this is first ─► created
//	--key ──► LAN ──► members? ──► these ──────────────► joined
//	            └───► none, and this gateway is first ─► created
//	nothing ───────────────────────────────────────────► created
func (m *Manager) joinOrCreate(ctx context.Context) (c Cluster, seeds []netip.AddrPort, err error) {
	if err := m.checkEvicted(); err != nil {
		return c, nil, err
	}
	c, ok, err := LoadCluster(m.store, m.self)
	if err != nil {
		return c, nil, fmt.Errorf("read the cluster's settings: %w", err)
	}
	if ok {
		if err := m.rejoinAtStart(ctx, c); err != nil {
			return c, nil, err
		}
		return c, m.optionalSeeds(ctx), errors.Join(m.checkFlagsOrWarn(c), m.finishJoin())
	}
	if err := errors.Join(m.checkRestoreComplete(), m.resumeJoin()); err != nil {
		return c, nil, err
	}
	if err := m.loginForToken(ctx); err != nil {
		return c, nil, err
	}
	switch {
	case m.cfg.BootstrapExpect > 0 && m.cfg.Token == nil && m.cfg.Key != nil:
		seeds, err = m.bootstrap(ctx)
	case m.cfg.Join != "" || m.cfg.Token != nil:
		limited, stop := m.limitRevertibleJoin(ctx)
		seeds, err = m.joinByAddress(limited)
		stop()
	case m.cfg.Key != nil:
		seeds, err = m.joinOnLAN(ctx)
	}
	if err != nil && ctx.Err() == nil {
		err = m.revertJoin(err)
	}
	if err != nil {
		return c, nil, err
	}
	if len(seeds) == 0 {
		if c, err = m.createCluster(ctx); err != nil {
			return c, nil, err
		}
		return c, nil, m.finishJoin()
	}
	if c, ok, err = LoadCluster(m.store, m.self); err == nil && !ok {
		err = errors.New("the cluster admitted this gateway but did not send the cluster settings")
	}
	if err == nil {
		err = errors.Join(m.checkFlagsOrWarn(c), m.finishJoin())
	}
	c.Joined = true
	return c, seeds, err
}

// optionalSeeds resolves --join for a gateway that is already a member, because its stored addresses may be outdated.
func (m *Manager) optionalSeeds(ctx context.Context) []netip.AddrPort {
	if m.cfg.Join == "" && m.cfg.Token == nil {
		return nil
	}
	targets, err := m.joinTargets(ctx)
	if err != nil {
		m.log.Warn("cannot resolve --join; using the known addresses", "err", err)
	}
	return targetAddrs(targets)
}

// checkFlags refuses flags that contradict the cluster that the gateway is in.
func (m *Manager) checkFlags(c Cluster) error {
	if err := m.checkKeyFlag(); err != nil {
		return err
	}
	if t := m.cfg.Token; t != nil && string(t.Cluster) != string(c.ID[:]) {
		return api.Hintf("omit --join; to move this gateway to another cluster, run `gatemesh gateway reset` first",
			"this gateway is already in a cluster, and the join token is for a different one")
	}
	pool, err := m.store.Pool() // includes earlier prefixes: a unit file may still name the first pool
	if err != nil {
		return fmt.Errorf("read pool: %w", err)
	}
	p := m.cfg.Pool
	replaced := slices.ContainsFunc(pool.Imported, p.Overlaps) // p may be missing from the pool because an import replaced it
	if p.IsValid() && !replaced && !slices.Contains(pool.Prefixes, p.Masked()) {
		return api.Hintf("omit --pool; to change the cluster's pool, run `gatemesh cluster set pool PREFIX`",
			"the pool of this cluster is %s, not %s", c.Pool, p)
	}
	return nil
}

// createCluster creates a cluster with this gateway as its only member.
func (m *Manager) createCluster(ctx context.Context) (Cluster, error) {
	if !m.storeIsEmpty() {
		return Cluster{}, errPartialJoin
	}
	key, pool := NewClusterKey(), m.firstPool()
	if m.cfg.Key != nil {
		key = *m.cfg.Key
	}
	if err := m.cfg.CheckPool(pool); err != nil {
		return Cluster{}, api.Hintf("create the cluster with another --pool, or run with --dataplane userspace", "%w", err)
	}
	m.cluster = newCluster(pool)
	err := m.admit(ctx, m.publicKey(), m.name, 0)
	if err == nil {
		err = m.store.SetSettings(ctx, m.cluster.settings(key))
	}
	if err != nil {
		return m.cluster, fmt.Errorf("create cluster: %w", err)
	}
	return m.cluster, nil
}

// firstPool returns the pool for a new cluster.
func (m *Manager) firstPool() netip.Prefix {
	if m.cfg.Pool.IsValid() {
		return m.cfg.Pool
	}
	second := netip.MustParsePrefix(secondPool)
	switch err := m.cfg.CheckPool(sharedAddresses); {
	case err == nil:
	case m.cfg.CheckPool(second) == nil:
		m.log.Info("this host uses 100.64.0.0/10, so a different range was chosen for the pool", "pool", secondPool, "reason", err)
		return second
	default:
		m.log.Warn("the pool is within 100.64.0.0/10, which this host also uses; if Tailscale runs here, create the cluster with another --pool",
			"pool", DefaultPool, "reason", err)
	}
	return netip.MustParsePrefix(DefaultPool)
}

// joinByAddress tries the members that --join names until one answers. It never falls back to creating a cluster.
func (m *Manager) joinByAddress(ctx context.Context) ([]netip.AddrPort, error) {
	for logged := ""; ; {
		targets, err := m.joinTargets(ctx)
		if len(targets) > 0 {
			var reached []netip.AddrPort
			if reached, err = m.joinAny(ctx, targets); err == nil {
				return reached, nil
			}
		}
		var final *api.Error
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case errors.As(err, &final):
			return nil, err
		case m.cfg.Token != nil && m.cfg.Now().After(m.cfg.Token.expires().Add(maxClockSkew)):
			return nil, api.Hintf(newTokenHint, "the join token has expired at %s, and no gateway answers: %w",
				m.cfg.Token.expires().Format(time.RFC3339), err)
		case err.Error() != logged:
			logged = err.Error()
			m.log.Warn("cannot reach a member, retrying", "err", err,
				"hint", "the port is "+mesh.DefaultListen[1:]+" unless --join specifies another")
		}
		if err := loop.Sleep(ctx, joinRetryPause); err != nil {
			return nil, err
		}
	}
}

// joinOnLAN joins a member on the LAN that has the cluster key. It returns nil if there is no such member and this gateway was
// elected to create the cluster.
func (m *Manager) joinOnLAN(ctx context.Context) ([]netip.AddrPort, error) {
	cfg, err := m.discoveryConfig(*m.cfg.Key, 0)
	if err != nil {
		return nil, err
	}
	for {
		members, err := discovery.Find(ctx, cfg)
		if err != nil {
			return nil, fmt.Errorf("search the LAN: %w", err)
		}
		if len(members) == 0 {
			if discovery.NeedsJoin(m.cfg.LAN) {
				m.log.Warn("multicast DNS reaches no other host, so this gateway creates a new cluster",
					"hint", "to join an existing cluster, start with an empty data directory and --join ADDRESS")
			}
			return nil, nil
		}
		reached, err := m.joinAny(ctx, targetsAt(members))
		if err == nil {
			return reached, nil
		}
		if refused, ok := errors.AsType[*mesh.RefusedError](err); ok && refused.Final {
			return nil, err
		}
		m.log.Warn("joining over the LAN failed, retrying", "members", members, "err", err)
		if err := loop.Sleep(ctx, joinRetryPause); err != nil {
			return nil, err
		}
	}
}

// joinAny calls askMembers and combines the results into one error.
func (m *Manager) joinAny(ctx context.Context, targets []joinTarget) ([]netip.AddrPort, error) {
	results, err := m.askMembers(ctx, targets)
	if err != nil {
		return nil, err
	}
	if i := slices.Index(results, nil); i >= 0 {
		return []netip.AddrPort{targets[i].addr}, nil
	}
	return nil, m.joinError(targets, results)
}

// askMembers sends staggered join requests to several members and returns the result for each; the result is nil for the member
// that admitted this gateway. Only one member's configuration is accepted, so that a store never mixes two clusters.
func (m *Manager) askMembers(ctx context.Context, targets []joinTarget) ([]error, error) {
	empty, err := m.store.IsEmpty()
	if err != nil {
		return nil, err
	}
	if empty {
		m.partialJoinCluster = ""
	}
	if err := m.recordJoin(); err != nil {
		return nil, err
	}
	partial := m.partialJoinCluster // copy the field, because recordJoinCluster changes it during the join
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var chosen atomic.Int64 // 1-based index of the member that sends its configuration; 0: none yet
	results := make([]error, len(targets))
	var g errgroup.Group
	for i, target := range targets {
		g.Go(func() error {
			if results[i] = loop.Sleep(ctx, time.Duration(i)*min(joinStagger, maxStagger/time.Duration(len(targets)))); results[i] != nil {
				return nil
			}
			state := &exclusiveStore{m.store, &chosen, int64(i + 1)}
			limited, stop := context.WithCancel(ctx)
			defer stop()
			timeout := time.AfterFunc(joinTimeout, func() {
				if !state.isChosen() {
					stop()
				}
			})
			defer timeout.Stop()
			_, _, results[i] = mesh.Join(limited, mesh.JoinConfig{
				Key: m.cfg.Identity, Credential: m.credential(target), Name: m.name, Version: m.cfg.Version, Now: m.cfg.Now,
				Format: cluster.Format, Network: m.cfg.Network, State: state, Log: m.log.With("component", "mesh"),
				Accepted: func(clusterID []byte) error {
					if err := m.checkSameCluster(partial, clusterID); err != nil {
						return err
					}
					if !state.choose() {
						return errOtherMember
					}
					return m.recordJoinCluster(clusterID)
				},
			}, target.addr)
			if results[i] == nil {
				cancel() // cancel the requests to the other members
			}
			return nil
		})
	}
	_ = g.Wait()
	return results, nil
}

// exclusiveStore wraps the store for one of several concurrent join attempts. Only the first attempt that receives a
// configuration can write to the store.
type exclusiveStore struct {
	*cluster.Store
	chosen *atomic.Int64
	member int64
}

var errOtherMember = errors.New("another member answered first")

func (s *exclusiveStore) isChosen() bool { return s.chosen.Load() == s.member }

// choose selects this attempt's member unless another member is already selected. It reports whether this attempt's member is
// the selected member.
func (s *exclusiveStore) choose() bool { return s.chosen.CompareAndSwap(0, s.member) || s.isChosen() }

// Merge implements [mesh.State].
func (s *exclusiveStore) Merge(part []byte) (bool, error) {
	if !s.choose() {
		return false, errOtherMember
	}
	behind, err := s.Store.Merge(part)
	if err == nil && s.Unsaved() { // a membership must be durable
		err = s.Refusal()
	}
	return behind, err
}

// The data directory records a join until the join is finished. Otherwise a gateway that is stopped during a join would create
// its own cluster from the data received so far.

var errPartialJoin = api.Hintf("start with the same --join or --key to finish the join, or use another --data directory",
	"the data directory holds part of a cluster from an interrupted join")

// recordJoin records the target of the current join in the data directory.
func (m *Manager) recordJoin() error {
	j := datadir.Join{Cluster: m.partialJoinCluster}
	if m.cfg.Token != nil {
		j.Token = m.cfg.Token.String()
	} else {
		j.Key, j.Address = m.cfg.Key.String(), m.cfg.Join
	}
	return m.cfg.Dir.Apply(datadir.BeginJoin(j))
}

// resumeJoin continues an unfinished join unless the flags name a different join. It refuses a different join if the store holds
// partial data from the unfinished join.
func (m *Manager) resumeJoin() error {
	j := m.cfg.Dir.State().Join
	if j == nil {
		if m.cfg.Join != "" && m.cfg.Key == nil && m.cfg.Token == nil && m.cfg.Login == nil {
			return api.Hintf("add --key with the key that `gatemesh key show` prints at a member, or use a join token from `gatemesh token create`",
				"--join HOST needs the key of the cluster")
		}
		return nil
	}
	if j.Target == (datadir.Target{}) && j.Revert != "" {
		return m.revertJoin(errors.New("the data directory does not say which cluster was joined"))
	}
	m.partialJoinCluster = j.Cluster
	if j.Token != "" {
		return m.resumeTokenJoin(j.Token)
	}
	key, err := ParseClusterKey(j.Key)
	if err != nil {
		return fmt.Errorf("read unfinished join: %w", err)
	}
	if t := m.cfg.Token; t != nil {
		if m.partialJoinCluster != "" && m.partialJoinCluster == clusterIDText(t.Cluster) {
			return nil
		}
		return m.checkNothingReceived()
	}
	if m.cfg.Key == nil {
		m.cfg.Key = &key
		m.log.Info("resuming an interrupted join", "join", j.Address)
	}
	if *m.cfg.Key != key {
		return m.checkNothingReceived()
	}
	if m.cfg.Join == "" {
		m.cfg.Join = j.Address
	}
	return nil
}

// resumeTokenJoin continues an unfinished join by a token.
func (m *Manager) resumeTokenJoin(text string) error {
	t, err := ParseJoinToken(text)
	if err != nil {
		return fmt.Errorf("read unfinished join: %w", err)
	}
	switch {
	case m.cfg.Token != nil && string(m.cfg.Token.Cluster) == string(t.Cluster):
	case m.cfg.Token != nil || m.cfg.Key != nil:
		return m.checkNothingReceived()
	default:
		m.cfg.Token = &t
		m.log.Info("resuming an interrupted join", "token", cluster.TokenID(t.ID))
	}
	return nil
}

// checkNothingReceived returns errPartialJoin if the store holds data from an interrupted join.
func (m *Manager) checkNothingReceived() error {
	if !m.storeIsEmpty() {
		return errPartialJoin
	}
	return nil
}

// clusterIDText formats a cluster ID for [datadir.Join].
func clusterIDText(id []byte) string { return fmt.Sprintf("%x", id) }

// checkSameCluster returns errPartialJoin if the store holds partial data of one cluster, and the member being joined is in another
// cluster. The cluster key does not rule this out, because two clusters may have the same key. The parameter partial is the ID of
// the cluster in the store. The parameter id is the member's cluster ID, or empty if the member sent none.
func (m *Manager) checkSameCluster(partial string, id []byte) error {
	if partial == "" || len(id) == 0 || clusterIDText(id) == partial {
		return nil
	}
	return errPartialJoin
}

// recordJoinCluster records which cluster is being joined, before any of its data is stored.
func (m *Manager) recordJoinCluster(id []byte) error {
	if text := clusterIDText(id); len(id) > 0 && text != m.partialJoinCluster {
		m.partialJoinCluster = text
		return m.recordJoin()
	}
	return nil
}

// finishJoin records that this gateway is a member.
func (m *Manager) finishJoin() error { return m.cfg.Dir.Apply(datadir.FinishJoin) }

// storeIsEmpty reports whether the store holds no cluster data. A store that cannot be read counts as not empty.
func (m *Manager) storeIsEmpty() bool {
	admissions, err := m.store.Admissions()
	for _, a := range admissions {
		if !a.Key.Equal(m.publicKey()) {
			return false
		}
	}
	_, settings, err2 := m.store.Setting(settingCluster)
	return err == nil && err2 == nil && !settings && m.store.CountDevices() == 0
}

// A gateway that is adopted, rejoins another cluster or merges into an older duplicate leaves its old cluster before it has any
// data of the new cluster. Until that data arrives, the join can be reverted by restoring the old data.

// revertibleTokenTimeout limits a revertible join that uses a token. The token's own expiry is no useful limit, because
// it may be weeks away. The timeout is long enough for the short-lived tokens of an adoption or a login.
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
// new cluster is already stored, it returns the given error unchanged.
func (m *Manager) revertJoin(cause error) error {
	if !joinIsRevertible(m.cfg.Dir) || !m.storeIsEmpty() {
		return cause
	}
	m.log.Error("cannot join the new cluster; this gateway returns to its old cluster", "err", cause)
	why := datadir.Reverted{At: m.cfg.Now().UTC(), Reason: fmt.Sprintf("%.300s", api.HideSecrets(cause.Error()))}
	if errors.Is(cause, context.DeadlineExceeded) {
		why.Reason = "no gateway of the other cluster answered"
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
		Name: "join", Result: api.Warn, Text: "this gateway could not join another cluster, and is back in its old cluster: " + r.Reason,
		Hint: "try again; if `gatemesh gateway list` in the other cluster shows this gateway, remove it there",
	}}
}

// checkFlagsOrWarn is like checkFlags, but only logs a warning if the gateway was adopted, because the flags may then refer to
// its old cluster.
func (m *Manager) checkFlagsOrWarn(c Cluster) error {
	err := m.checkFlags(c)
	if err == nil || m.cfg.Dir.State().Adopted == "" {
		return err
	}
	m.log.Warn("ignoring a flag that refers to another cluster: this gateway was adopted by its current cluster", "err", err)
	return nil
}
