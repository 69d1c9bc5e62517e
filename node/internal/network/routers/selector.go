// Package routers selects the active router of each branch that has a primary and a standby.
//
// The gateway that serves a router probes the LAN through that router, and records the result in the router's row of the
// session table. It makes the router active by raising the router's term above the other router's. Every gateway routes
// the branch's networks to the router with the greater term, so gateways with the same rows agree, without an election.
//
//   - decide.go: when a router is probed, and when its term is raised; no I/O
//   - selector.go: the [Selector] sends the probes, writes the rows, and reports changes of the active router
//   - status.go: the state of a branch for the API, and its problems
//
// The reasons are in docs/design/failover.md.
//
// A term belongs to a pairing, a number that changes when a device becomes a standby. So a former standby does not
// become active by an old term, and a new key for the primary does not take the branch from an active standby.
//
// When a split heals, the links return one by one, so a third gateway may bring the other router's new term while that
// router is still absent. The wait then starts again, or the two gateways would outbid each other. They still do, about
// every 5 s, for as long as they get each other's rows but have neither a link nor a relay.
//
// A split or a restore can leave a standby whose probe address is outside the networks, a second standby, or no
// primary. The older standby then counts, and the problem "branches" reports the rest.
package routers

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// reviewInterval is the pause between two reviews of all branches with two routers. It bounds how long gateways disagree
// about the active router after a row has arrived.
const reviewInterval = probeInterval / 2

// The tags of probes. Under VRRP the reply to a probe through one router returns through the other router.
const (
	tagPrimary = iota
	tagStandby
)

// Store is the part of [cluster.Store] that a Selector reads.
type Store interface {
	Branches() []cluster.Branch
	PoolInUse() (cluster.Pool, error)
	Device(model.Key) (model.Device, error)
}

// Config is what a Selector needs. All fields are required, and no function may block.
type Config struct {
	Self  gateway.ID
	Store Store
	Table *placement.Table

	IsAlive  func(gateway.ID) bool // whether another gateway is alive
	Admits   func(model.Key) bool  // whether a device is enabled, and has not expired
	Switched func(Switch)          // called when this gateway has made a router active
}

// Switch is a change of the active router.
type Switch struct {
	Branch    cluster.Branch
	ToStandby bool
	Reason    Reason
}

// String returns the switch as a sentence.
func (s Switch) String() string {
	from, to := s.Branch.Name, s.Branch.Standby.Name
	if !s.ToStandby {
		from, to = to, from
	}
	return fmt.Sprintf("branch %s switched to its router %s, because %s %s", s.Branch.Name, to, from, s.Reason)
}

// Engine sends probes, as [vpn.Engine] does.
type Engine interface {
	ProbeLAN(router model.Key, from, to netip.Addr, tag uint8)
}

// Selector selects the active routers. It is safe for concurrent use.
type Selector struct {
	cfg     Config
	changed chan struct{} // capacity 1

	// the active standbys, by the key of their primary; the map is replaced, but never modified
	standbys atomic.Pointer[map[model.Key]model.Key]

	mu      sync.Mutex // guards the field below
	replies map[reply]bool

	served map[servedRouter]progress // only Run uses it
}

// reply is a reply to a probe that has arrived since the last review.
type reply struct {
	through model.Key
	tag     uint8
}

// servedRouter identifies a router that this gateway serves.
type servedRouter struct {
	key     model.Key
	pairing uint16
}

// New returns a Selector at which all primaries are active until Run is called.
func New(cfg Config) *Selector {
	s := &Selector{
		cfg:     cfg,
		changed: make(chan struct{}, 1),
		replies: map[reply]bool{},
	}
	s.standbys.Store(new(map[model.Key]model.Key))
	return s
}

// Active returns the key of the device to which a branch's networks are routed. The branch is the entry of a device that is
// no standby. Active is cheap enough for the packet path.
func (s *Selector) Active(b cluster.Branch) model.Key {
	if standby, ok := (*s.standbys.Load())[b.Key]; ok && standby == b.Standby.Key {
		return standby
	}
	return b.Key
}

// Wake starts a review at once. Call it when a device has changed or expired. It does not block.
func (s *Selector) Wake() { loop.Wake(s.changed) }

// OnReply is the engine's [vpn.Config.LANProbeReply].
func (s *Selector) OnReply(through model.Key, tag uint8) {
	if tag != tagPrimary && tag != tagStandby {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replies[reply{through, tag}] = true
}

// Run reviews the branches until ctx ends, then returns nil. After a change of Active it calls reroute with both routers of
// the branch. Without a standby in the cluster it sets no timer.
func (s *Selector) Run(ctx context.Context, engine Engine, reroute func(...model.Key)) error {
	ticker := time.NewTicker(reviewInterval)
	defer ticker.Stop()
	// The decisions count whole intervals from this time, so that a late tick does not postpone a probe by another interval.
	began := time.Now()
	for {
		pairs := s.pairs()
		now := began.Add(time.Since(began).Truncate(reviewInterval))
		s.review(pairs, engine, now)
		if changed := s.publish(pairs); len(changed) > 0 {
			reroute(changed...)
		}
		var tick <-chan time.Time
		if len(pairs) > 0 {
			tick = ticker.C
		}
		if !loop.Wait(ctx, s.changed, tick) {
			return nil
		}
	}
}

// pairs returns the branches that have a standby, except those whose primary may not connect. Such a branch is cut off.
func (s *Selector) pairs() (pairs []cluster.Branch) {
	for _, b := range s.cfg.Store.Branches() {
		if b.HasStandby() && s.cfg.Admits(b.Key) {
			pairs = append(pairs, b)
		}
	}
	return pairs
}

// review probes the routers that this gateway serves, and records their states.
func (s *Selector) review(pairs []cluster.Branch, engine Engine, now time.Time) {
	s.mu.Lock()
	replies := s.replies
	s.replies = map[reply]bool{}
	s.mu.Unlock()
	before := s.served
	s.served = map[servedRouter]progress{}
	if len(pairs) == 0 {
		return
	}
	pool, _ := s.cfg.Store.PoolInUse() // without a pool there is no source address, so the probes fail
	for _, b := range pairs {
		for tag, key := range [...]model.Key{tagPrimary: b.Key, tagStandby: b.Standby.Key} {
			o, ok := s.observe(b, key)
			if !ok {
				continue
			}
			o.now = now
			o.replied = replies[reply{key, uint8(tag)}]
			id := servedRouter{key, b.Standby.Pairing}
			p, d := before[id].next(o)
			s.served[id] = p
			s.cfg.Table.SetRouter(key, d.state)
			router, _ := s.cfg.Store.Device(key) // a removed device gets no probe anyway
			if from := sourceFor(pool, router.Addresses, b.Standby.Probe); d.probe && from.IsValid() {
				engine.ProbeLAN(key, from, b.Standby.Probe, uint8(tag))
			}
			if d.switched != "" {
				s.cfg.Switched(Switch{Branch: b, ToStandby: !o.isPrimary, Reason: d.switched})
			}
		}
	}
}

// observe reads the states of a router and of the branch's other router. It returns false unless this gateway serves the
// router.
func (s *Selector) observe(b cluster.Branch, router model.Key) (observation, bool) {
	row, ok := s.cfg.Table.Serving(router)
	if !ok || row.Gateway != s.cfg.Self || !s.cfg.Admits(router) {
		return observation{}, false
	}
	other := b.Key
	if router == b.Key {
		other = b.Standby.Key
	}
	return observation{
		isPrimary:   router == b.Key,
		own:         s.cfg.Table.Router(router, b.Standby.Pairing),
		other:       s.cfg.Table.Router(other, b.Standby.Pairing),
		silent:      !row.Silent.IsZero(),
		otherAbsent: !s.isPresent(other),
	}, true
}

// isPresent reports whether a live gateway serves a device and has heard it, and the device is not silent.
func (s *Selector) isPresent(k model.Key) bool {
	row, ok := s.cfg.Table.Serving(k)
	if !ok || row.Claimed || !row.Silent.IsZero() || !s.cfg.Admits(k) {
		return false
	}
	return row.Gateway == s.cfg.Self || s.cfg.IsAlive(row.Gateway)
}

// publish updates what Active returns. It returns the routers of the branches whose active router has changed.
func (s *Selector) publish(pairs []cluster.Branch) (changed []model.Key) {
	active := map[model.Key]model.Key{}
	for _, b := range pairs {
		primary := s.cfg.Table.Router(b.Key, b.Standby.Pairing)
		standby := s.cfg.Table.Router(b.Standby.Key, b.Standby.Pairing)
		if standby.Term > primary.Term && s.cfg.Admits(b.Standby.Key) {
			active[b.Key] = b.Standby.Key
		}
	}
	before := *s.standbys.Swap(&active)
	for primary, standby := range before {
		if active[primary] != standby {
			changed = append(changed, primary, standby)
		}
	}
	for primary, standby := range active {
		if before[primary] != standby {
			changed = append(changed, primary, standby)
		}
	}
	return changed
}

// sourceFor returns the gateways' own address in the family of the probe target, or an invalid address. It prefers the
// narrowest prefix of the pool that has an address of the router, because a file may be older than the other prefixes.
func sourceFor(pool cluster.Pool, router []netip.Addr, target netip.Addr) (from netip.Addr) {
	best := -2
	for _, prefix := range pool.All() {
		rank := -1
		if slices.ContainsFunc(router, prefix.Contains) {
			rank = prefix.Bits()
		}
		if own := pool.Gateway(prefix); len(own) > 0 && prefix.Addr().Is4() == target.Is4() && rank > best {
			from, best = own[0].Addr(), rank
		}
	}
	return from
}
