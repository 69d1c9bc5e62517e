package network

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/vpn/filter"
)

const (
	rulesPause        = 25 * time.Millisecond // minimum time between updates, to batch device changes
	rulesHostInterval = loop.Period           // between reads of the host's addresses, and between retries after an error
)

// RulesConfig configures Rules. All fields are required.
type RulesConfig struct {
	Store     *cluster.Store
	Self      cluster.GatewayID
	SetFilter func(f *filter.Filter, hairpin bool) // the engine's SetFilter
	Host      func() (OwnHost, error)              // may be slow: it reads all routes
	Log       *slog.Logger
}

// Rules keeps the engine's filter in line with the store and the host. It holds the tagged and named devices in memory, and
// reads only what has changed.
type Rules struct {
	cfg             RulesConfig
	wakeup, askHost chan struct{} // capacity 1

	updating sync.Mutex // guards the fields below; taken before mu
	current  *CompiledRules
	host     OwnHost
	gateways []cluster.Gateway
	outdated bool // see SetOutdated

	mu    sync.Mutex // guards stale
	stale staleRules
}

// staleRules says what has changed since the last update.
type staleRules struct {
	all                bool
	rulebook, networks bool
	gateways           bool
	devices            map[cluster.Key]struct{}
}

// NewRules installs the initial filter in the engine.
func NewRules(cfg RulesConfig) (*Rules, error) {
	host, err := cfg.Host()
	if err != nil {
		return nil, fmt.Errorf("read rules: %w", err)
	}
	r := &Rules{
		cfg: cfg, wakeup: make(chan struct{}, 1), askHost: make(chan struct{}, 1),
		current: RuleState{}.Compile(), host: host, stale: staleRules{all: true},
	}
	cfg.Store.Subscribe(r.onChange)
	_, err = r.Current()
	return r, err
}

// onChange is called by the store before a write is acknowledged. It does not block.
func (r *Rules) onChange(refs []cluster.Ref) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, ref := range refs {
		switch ref.Kind {
		case "device":
			if r.stale.devices == nil {
				r.stale.devices = map[cluster.Key]struct{}{}
			}
			if key, err := cluster.ParseKey(ref.ID); err == nil {
				r.stale.devices[key] = struct{}{}
			}
		case cluster.KindRule, cluster.KindExpectation:
			r.stale.rulebook = true
		case "setting":
			r.stale.rulebook, r.stale.networks = true, true
		case cluster.KindNetwork, cluster.KindBranch:
			r.stale.networks = true
		case "gateway", "admission":
			r.stale.gateways = true
			loop.Wake(r.askHost)
		default:
			continue
		}
		loop.Wake(r.wakeup)
	}
}

// Run applies changes until ctx ends.
func (r *Rules) Run(ctx context.Context) error {
	var g errgroup.Group
	g.Go(func() error { r.followHost(ctx); return nil })
	g.Go(func() error { r.followChanges(ctx); return nil })
	return g.Wait()
}

func (r *Rules) followChanges(ctx context.Context) {
	tick := loop.After(rulesHostInterval)
	for failed, published := false, false; ; {
		published = published || r.publishAddresses(ctx)
		select {
		case <-ctx.Done():
			return
		case <-tick:
			tick = loop.After(rulesHostInterval)
			if !failed {
				continue
			}
		case <-r.wakeup:
		}
		_, err := r.Current()
		if err != nil && !failed && ctx.Err() == nil {
			r.cfg.Log.Error("rules cannot be read: no packet of a device passes", "err", err)
		}
		failed, published = err != nil, false
		_ = loop.Sleep(ctx, rulesPause)
	}
}

// publishAddresses writes the host's additional addresses and on-link prefixes to this gateway's store entry, because devices
// can also reach them through other gateways. A read-only store reports that itself, and the next tick retries.
func (r *Rules) publishAddresses(ctx context.Context) (done bool) {
	r.updating.Lock()
	gateways, host := r.gateways, r.host
	r.updating.Unlock()
	for _, g := range gateways {
		if g.Node != r.cfg.Self {
			continue
		}
		pool, err := r.cfg.Store.PoolInUse()
		further, links := furtherAddresses(g, host.Addresses, pool), publishedLinks(host.Links, pool)
		if err == nil && (!slices.Equal(further, g.Further) || !slices.Equal(links, g.Links)) {
			err = r.cfg.Store.EditGateway(ctx, g.Node, func(stored *cluster.Gateway) { stored.Further, stored.Links = further, links })
		}
		return err == nil
	}
	return false
}

// followHost reads the host's addresses periodically and when a gateway's entry changes. It runs in its own goroutine and reads
// without a lock, so that it never delays a revocation. On error the previous result stays in effect.
func (r *Rules) followHost(ctx context.Context) {
	for loop.Wait(ctx, r.askHost, loop.After(rulesHostInterval)) {
		if host, err := r.cfg.Host(); err == nil && r.setHost(host) {
			loop.Wake(r.wakeup)
		}
	}
}

func (r *Rules) setHost(is OwnHost) (changed bool) {
	r.updating.Lock()
	defer r.updating.Unlock()
	was := r.host
	r.host = is
	return !slices.Equal(is.Addresses, was.Addresses) || !slices.Equal(is.Links, was.Links) ||
		!slices.Equal(is.Ports, was.Ports) || !slices.Equal(is.Outside, was.Outside)
}

// Current applies all changes that the store has acknowledged and returns the rules. The engine enforces these rules, except
// that it denies all flows while the store is outdated or unreadable.
func (r *Rules) Current() (*CompiledRules, error) {
	r.updating.Lock()
	defer r.updating.Unlock()
	return r.update(false)
}

// SetOutdated makes the engine deny all flows while the store may be missing a revocation. It does not affect Current.
func (r *Rules) SetOutdated(is bool) {
	r.updating.Lock()
	defer r.updating.Unlock()
	if is == r.outdated {
		return
	}
	r.outdated = is
	if _, err := r.update(true); err != nil {
		loop.Wake(r.wakeup) // Run reports the error and tries again
	}
}

// update sets the engine's filter if the rules have changed. If always is true, it sets the filter regardless. The caller holds
// r.updating.
func (r *Rules) update(always bool) (*CompiledRules, error) {
	stale := r.swapStale(staleRules{})
	state, differs, err := r.read(r.current.RuleState, stale)
	if err != nil {
		r.swapStale(staleRules{all: true})
		r.denyAll()
		return nil, fmt.Errorf("read rules: %w", err)
	}
	if differs {
		r.current = state.Compile()
	}
	switch {
	case !differs && !always:
	case r.outdated:
		r.denyAll()
	default:
		r.cfg.SetFilter(r.current.filter, r.current.Unset())
	}
	return r.current, nil
}

// denyAll installs a filter that denies everything, even the gateway's own services, because any device may have been disabled.
func (r *Rules) denyAll() {
	closed := cluster.Rulebook{Defaults: cluster.Defaults{Devices: cluster.Deny, Networks: cluster.Deny}}
	s := RuleState{Rulebook: closed, Branches: r.current.Branches, Layout: r.current.Layout}
	p, _ := s.policy(s.selection())
	p.NoServices = true
	r.cfg.SetFilter(filter.Compile(p), false)
}

func (r *Rules) swapStale(next staleRules) (last staleRules) {
	r.mu.Lock()
	defer r.mu.Unlock()
	last, r.stale = r.stale, next
	return last
}

// read returns s with its stale parts reloaded, and whether the result may differ from s.
func (r *Rules) read(s RuleState, stale staleRules) (_ RuleState, differs bool, err error) {
	store, keys := r.cfg.Store, slices.Collect(maps.Keys(stale.devices))
	if stale.all {
		s, keys = RuleState{}, store.SelectableDevices()
	}
	devices := make([]cluster.Device, len(keys))
	for i, key := range keys {
		if devices[i], err = store.Device(key); err != nil && !errors.Is(err, cluster.ErrNotFound) {
			return s, false, err
		}
		devices[i].Key = key
	}
	s, differs = s.WithDevices(devices...)
	layout, err := r.readLayout(stale.all || stale.gateways)
	if err != nil {
		return s, false, err
	}
	stale.networks = stale.networks || !slices.Equal(layout.Pool, s.Pool) // the pool takes precedence over networks
	s.Layout, differs = layout, differs || !layout.equal(s.Layout)
	if stale.all || stale.rulebook {
		s.Rulebook, err = store.Rulebook()
	}
	if err == nil && (stale.all || stale.networks) {
		err = s.readRanges(store)
	}
	return s, differs || stale.all || stale.rulebook || stale.networks, err
}

// readLayout returns the current layout. It always rereads the pool, whose prefixes in use change as devices come and go.
func (r *Rules) readLayout(gateways bool) (l Layout, err error) {
	if gateways {
		if r.gateways, err = r.cfg.Store.Gateways(); err != nil {
			return l, err
		}
	}
	pool, err := r.cfg.Store.PoolInUse()
	own := r.host
	own.Outside = slices.DeleteFunc(slices.Clone(own.Outside), func(hole netip.Prefix) bool {
		_, err := r.cfg.Store.DeviceIn(hole) // the rules still apply to a device whose address the host also uses
		return !errors.Is(err, cluster.ErrNotFound)
	})
	return layoutOf(pool, r.gateways, own), err
}

// readRanges reloads the networks behind gateways and behind devices.
func (s *RuleState) readRanges(store *cluster.Store) error {
	s.Networks, s.Routed = map[string][]netip.Prefix{}, map[string][]netip.Prefix{}
	s.Branches, s.Reserved = map[cluster.Key][]netip.Prefix{}, map[cluster.Key][]netip.Prefix{}
	all, err := store.NetworksWithoutRoutes()
	for _, n := range all {
		if s.Networks[n.Name] = n.Prefixes; n.Routed {
			s.Routed[n.Name] = n.Prefixes
		}
	}
	for _, b := range store.Branches() {
		s.Branches[b.Key], s.Reserved[b.Key] = b.Prefixes, b.Reserved()
	}
	return err
}
