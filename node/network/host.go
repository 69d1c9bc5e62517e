package network

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gaissmai/bart"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/vpn/tun"
)

const (
	hostInterval = time.Minute            // between looks at the host's routes, while there are branches
	hostPause    = 100 * time.Millisecond // between two updates, however many branches are being added
)

// Host has the kernel of this gateway follow the networks: branches lead into the tunnel, around what the host needs for
// itself, and routed networks are not masqueraded. Without a kernel's interface it does nothing.
type Host struct {
	self    cluster.GatewayID
	store   *cluster.Store
	log     *slog.Logger
	changed chan struct{}             // capacity 1
	problem atomic.Pointer[api.Check] // nil: none

	mu      sync.Mutex // guards the fields below
	kernel  *tun.Kernel
	plan    hostPlan
	applied bool // the kernel has the plan
}

// NewHost returns a Host that waits for Attach.
func NewHost(self cluster.GatewayID, store *cluster.Store, log *slog.Logger) *Host {
	h := &Host{self: self, store: store, log: log, changed: make(chan struct{}, 1)}
	loop.Follow(store.Subscribe, changesNetworks, h.changed)
	return h
}

// Attach sets up an interface that has just been opened, in place of the last. Problems show in Check.
func (h *Host) Attach(k *tun.Kernel) {
	h.mu.Lock()
	h.applied = h.plan.Equal(tun.Networks{})
	first := h.kernel == nil
	h.kernel = k
	h.mu.Unlock()
	h.update(first)
	loop.Wake(h.changed)
}

// Run follows the store and the host until ctx ends.
func (h *Host) Run(ctx context.Context) error {
	for {
		var again <-chan time.Time
		if h.problem.Load() != nil {
			again = time.After(hostInterval / 12) // whoever mends it wants to see that soon
		} else if len(h.store.Branches()) > 0 {
			again = time.After(hostInterval)
		}
		if !loop.Wait(ctx, h.changed, again) {
			return nil
		}
		h.update(false)
		_ = loop.Sleep(ctx, hostPause)
	}
}

// update makes the kernel match the store and the host. At the start of the process, the host's connections with a branch
// are those that went through the tunnel of the process before.
func (h *Host) update(starting bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.kernel == nil {
		return
	}
	plan, err := h.replan(starting)
	if err == nil {
		if !h.applied || !plan.Equal(h.plan.Networks) {
			err = h.kernel.SetNetworks(plan.Networks)
		}
		h.plan, h.applied = plan, err == nil
	}
	if errors.Is(err, os.ErrClosed) || errors.Is(err, cluster.ErrClosed) {
		return // the next interface gets the plan
	}
	c := h.plan.check(err)
	if was := h.problem.Swap(c); c != nil && (was == nil || *was != *c) {
		h.log.Warn("this host does not carry all networks", "reason", c.Text, "hint", c.Hint)
	}
}

func (h *Host) replan(starting bool) (hostPlan, error) {
	networks, err1 := h.store.Networks()
	own, err2 := h.store.Gateway(h.self)
	if errors.Is(err2, cluster.ErrNotFound) { // at the first start
		err2 = nil
	}
	var use tun.HostUse
	var err3 error
	branches := h.store.Branches()
	if len(branches) > 0 {
		use, err3 = tun.ReadHostUse(h.kernel.Host().Interface)
	}
	if starting {
		use.Peers = nil
	}
	plan := planBranches(branches, use, h.plan)
	plan.addRouted(networks, h.self, len(own.Virtual) > 0)
	plan.NoNAT = own.NoNAT
	return plan, cmp.Or(err1, err2, err3)
}

// Check returns what this host does not carry, if anything. It does not block.
func (h *Host) Check() []api.Check {
	if c := h.problem.Load(); c != nil {
		return []api.Check{*c}
	}
	return nil
}

// hostPlan is how the networks and what the host needs for itself fit together.
type hostPlan struct {
	tun.Networks
	clashes []clash
}

// clash is a part of a branch that the host needs.
type clash struct {
	device  string
	network netip.Prefix
	use     tun.Use
}

// planBranches decides what leads into the tunnel. The host keeps what it uses, but a route by way of a router gives way to
// a smaller branch, as the default route does. Once a branch is routed, whoever connects from it comes through the tunnel.
// So peers count only before that, and then until they hang up.
func planBranches(branches []cluster.Branch, use tun.HostUse, was hostPlan) (plan hostPlan) {
	var routed bart.Lite
	for _, p := range was.Branches {
		routed.Insert(p)
	}
	for _, b := range branches {
		plan.ByDevice = append(plan.ByDevice, b.Networks)
		for _, p := range b.Networks {
			plan.Branches = append(plan.Branches, p)
			keep := func(uses []tun.Use, counts func(netip.Prefix) bool) {
				for _, u := range uses {
					if u.Prefix.Overlaps(p) && counts(u.Prefix) {
						plan.keep(clash{b.Name, p, u})
					}
				}
			}
			keep(use.Local, netip.Prefix.IsValid)
			keep(use.Remote, func(q netip.Prefix) bool { return q.Bits() >= claimedBits(b, p) })
			keep(use.Peers, func(q netip.Prefix) bool { return !routed.Contains(q.Addr()) || slices.Contains(was.Kept, q) })
		}
	}
	return plan
}

// claimedBits returns the length of the branch's prefix of which one of its Networks is a part.
func claimedBits(b cluster.Branch, part netip.Prefix) (bits int) {
	for _, p := range b.Prefixes {
		if cluster.Covers(p, part) {
			bits = max(bits, p.Bits())
		}
	}
	return bits
}

// addRouted adds the routed networks. A gateway serves those of which it is an exit, and all if it has a virtual address,
// which may be the way back.
func (p *hostPlan) addRouted(networks []cluster.Network, self cluster.GatewayID, virtual bool) {
	for _, n := range networks {
		switch {
		case !n.Routed:
		case virtual || slices.Contains(n.Via, self):
			p.Routed = append(p.Routed, n.Routes...)
		default:
			p.RoutedByOthers = append(p.RoutedByOthers, n.Routes...)
		}
	}
}

func (p *hostPlan) keep(c clash) {
	part := c.use.Prefix
	if part.Bits() < c.network.Bits() {
		part = c.network
	}
	if !slices.ContainsFunc(p.Kept, func(q netip.Prefix) bool { return q.Bits() <= part.Bits() && q.Overlaps(part) }) {
		p.Kept, p.clashes = append(p.Kept, part), append(p.clashes, c)
	}
}

// check returns the first problem; nil: there is none. failure is that of the update, or nil.
func (p hostPlan) check(failure error) *api.Check {
	if failure != nil {
		return &api.Check{Name: "routes", Result: api.Fail, Text: failure.Error(), Hint: "the gateway tries again by itself"}
	}
	if len(p.clashes) == 0 {
		return nil
	}
	c := p.clashes[0]
	text := fmt.Sprintf("network %s of device %q collides with this host's %s: %s reaches no network through this gateway",
		c.network, c.device, c.use, p.Kept[0])
	if len(p.clashes) > 1 {
		text += fmt.Sprintf(" (and %d more)", len(p.clashes)-1)
	}
	return &api.Check{
		Name: "routes", Result: api.Warn, Text: text,
		Hint: "give the branch another range with `gatemesh device set --networks`, or change the host",
	}
}
