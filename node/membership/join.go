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
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

const (
	joinTimeout    = 10 * time.Second // until a member begins to send the configuration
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
			"this gateway is in another cluster than that of the join token")
	}
	pool, err := m.store.Pool() // includes earlier prefixes: a unit file may still name the first pool
	if err != nil {
		return fmt.Errorf("read pool: %w", err)
	}
	p := m.cfg.Pool
	replaced := slices.ContainsFunc(pool.Imported, p.Overlaps) // an import drops the earlier prefixes that it overlaps
	if p.IsValid() && !replaced && !slices.Contains(pool.Prefixes, p.Masked()) {
		return api.Hintf("omit --pool; `gatemesh cluster set pool PREFIX` changes the pool of a cluster",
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
		m.log.Info("this host uses 100.64.0.0/10, so devices get other addresses", "pool", secondPool, "reason", err)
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
				"hint", "the port is "+mesh.DefaultListen[1:]+" unless --join names another")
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
		var refused *mesh.RefusedError
		if errors.As(err, &refused) && refused.Final {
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
	partial := m.partialJoinCluster // a copy: the chosen member changes the field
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
				cancel() // the others are not needed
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

// choose makes this member the chosen member if there is none yet, and reports whether it is the chosen member.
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
