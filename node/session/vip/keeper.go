package vip

import (
	"context"
	"log/slog"
	"maps"
	"net/netip"
	"os/exec"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Config is what a Keeper needs. Its functions must not block.
type Config struct {
	Self      cluster.GatewayID
	Addresses []netip.Prefix // that this gateway can hold; if empty, it only tracks the other holders
	Hook      []string       // command that routes an address here; address and interface are appended
	Open      OpenFunc       // nil: use the real host
	Log       *slog.Logger

	Fitness       func() Fitness
	ClaimsChanged func() // called when a heartbeat should be sent at once
	StatusChanged func() // called when the result of All has changed
}

// Keeper runs the elections for this gateway's virtual addresses, and tracks the holders of all virtual addresses in the
// cluster.
type Keeper struct {
	cfg       Config
	addresses []*address
	status    atomic.Pointer[[]Status]

	mu        sync.Mutex // guards the fields below
	claims    map[netip.Addr]claims
	heartbeat time.Time
}

// New returns a Keeper. Call Prepare, then Run.
func New(cfg Config) *Keeper {
	if cfg.Open == nil {
		cfg.Open = openSystem
	}
	k := &Keeper{cfg: cfg, claims: map[netip.Addr]claims{}}
	k.status.Store(new([]Status))
	for _, p := range cfg.Addresses {
		k.addresses = append(k.addresses, &address{addr: p.Addr(), wakeup: make(chan struct{}, 1), frames: make(chan Frame, frameQueue)})
	}
	return k
}

// Prepare checks that this host can hold its addresses and that no foreign host uses them. It takes up to 3 s. Its errors carry
// a hint.
func (k *Keeper) Prepare(ctx context.Context) error {
	if k.routed() {
		if _, err := exec.LookPath(k.cfg.Hook[0]); err != nil {
			return api.Hintf("give the full path of an executable file", "--virtual-address-hook: %w", err)
		}
	}
	g, ctx := errgroup.WithContext(ctx)
	for i, a := range k.addresses {
		g.Go(func() (err error) {
			if a.link, err = k.cfg.Open(k.cfg.Addresses[i], k.routed()); err != nil || k.routed() {
				return err
			}
			return checkFree(ctx, a.addr, a.link)
		})
	}
	return g.Wait()
}

// routed reports whether a hook moves the addresses through a cloud provider. A cloud's router replies for every address, so its
// replies are ignored.
func (k *Keeper) routed() bool { return len(k.cfg.Hook) > 0 }

// Run runs the elections until ctx ends. Then it removes the addresses from the host and returns nil.
func (k *Keeper) Run(ctx context.Context) error {
	var g errgroup.Group
	for _, a := range k.addresses {
		g.Go(func() error { k.listen(ctx, a); return nil })
		g.Go(func() error { k.keep(ctx, a, &g); return nil })
	}
	return g.Wait()
}

// Heartbeat returns the claims for a heartbeat. Addresses are renewed only while it is called, every 200 ms.
func (k *Keeper) Heartbeat() (own []Claim) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.heartbeat = time.Now()
	for _, a := range k.addresses {
		if c, ok := k.claims[a.addr][k.cfg.Self]; ok {
			own = append(own, c)
		}
	}
	k.Wake()
	return own
}

// Wake triggers an election step, and so a call of Config.Fitness, before the next heartbeat. It does not block.
func (k *Keeper) Wake() {
	for _, a := range k.addresses {
		offer(a.wakeup, struct{}{})
	}
}

// SetClaims records the claims from another gateway's heartbeat, which must be valid. Pass an empty list if the gateway is down.
// It does not block.
func (k *Keeper) SetClaims(from cluster.GatewayID, list []Claim) {
	k.mu.Lock()
	defer k.mu.Unlock()
	changed := false
	for addr, all := range k.claims {
		if _, had := all[from]; had && !slices.ContainsFunc(list, func(c Claim) bool { return c.Addr == addr }) {
			delete(all, from)
			changed = true
		}
	}
	for _, c := range list {
		changed = k.put(from, c) || changed
	}
	if changed {
		k.publish()
		k.Wake()
	}
}

func (k *Keeper) setOwn(c Claim) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.put(k.cfg.Self, c) {
		k.publish()
		k.cfg.ClaimsChanged()
	}
}

// put records a claim and reports whether it changed. k.mu is held.
func (k *Keeper) put(from cluster.GatewayID, c Claim) bool {
	if k.claims[c.Addr] == nil {
		k.claims[c.Addr] = claims{}
	}
	was := k.claims[c.Addr][from]
	k.claims[c.Addr][from] = c
	return c != was
}

// publish recomputes the result of All. k.mu is held.
func (k *Keeper) publish() {
	maps.DeleteFunc(k.claims, func(_ netip.Addr, all claims) bool { return len(all) == 0 })
	var status []Status
	for _, addr := range slices.SortedFunc(maps.Keys(k.claims), netip.Addr.Compare) {
		status = append(status, k.claims[addr].status(addr))
	}
	if was := k.status.Swap(&status); !slices.EqualFunc(*was, status, Status.Equal) {
		k.cfg.StatusChanged()
	}
}

func (k *Keeper) view(addr netip.Addr) view {
	k.mu.Lock()
	v := view{peers: maps.Clone(k.claims[addr]), heartbeat: k.heartbeat}
	k.mu.Unlock()
	delete(v.peers, k.cfg.Self)
	v.Fitness = k.cfg.Fitness() // after the claims, so that it covers every gateway missing from them
	return v
}

// All returns the virtual addresses of the living gateways in ascending order, read only. It takes no lock. A nil Keeper
// has none.
func (k *Keeper) All() []Status {
	if k == nil {
		return nil
	}
	return *k.status.Load()
}

// Lookup returns the entry of All for an address, and whether it is a virtual one.
func (k *Keeper) Lookup(addr netip.Addr) (Status, bool) {
	for _, s := range k.All() {
		if s.Addr == addr {
			return s, true
		}
	}
	return Status{}, false
}

// Own returns Config.Addresses, read only.
func (k *Keeper) Own() []netip.Prefix { return k.cfg.Addresses }

// Problem returns what keeps an address from working at this gateway, or nil.
func (k *Keeper) Problem(addr netip.Addr) *api.Error {
	for _, a := range k.addresses {
		if a.addr == addr {
			return a.problem.Load()
		}
	}
	return nil
}

// Relievable reports whether this gateway holds an address that another gateway would take over if this one were Leaving.
func (k *Keeper) Relievable() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.ContainsFunc(k.All(), func(s Status) bool {
		return s.Holder == k.cfg.Self && len(s.Next) > 0 && k.claims[s.Addr][s.Next[0]].Priority > Leaving
	})
}
