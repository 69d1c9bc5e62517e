package network

import (
	"context"
	"fmt"
	"net/netip"
	"sync/atomic"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn/kernel"
)

// A gateway speaks no routing protocol. While it is ready, it keeps the shared public address and marked routes on its
// interface, and the host's routing daemon announces them. They vanish with the interface if the process ends. The
// address also expires if the process freezes.

const (
	leaseTime     = 2 * time.Second // as for a virtual address
	leaseInterval = 250 * time.Millisecond
)

// announcement is the state that Host.Run and Host.Announce share. Announce takes no lock, because an update of the
// host may last longer than a lease.
type announcement struct {
	changed chan struct{}              // capacity 1; signals a new value of current
	current atomic.Pointer[announcing] // nil before the first plan
	routes  atomic.Bool                // the routes are to be announced now
	failure atomic.Pointer[api.Check]  // of the last lease; nil: none
}

// announcing is what the plan says about announcements.
type announcing struct {
	kernel  *kernel.Dataplane
	address netip.Addr // zero: none
	routes  bool       // the setting asks for routes
}

func (a *announcement) follow(k *kernel.Dataplane, n kernel.Networks) {
	now := announcing{k, n.Shared, n.Announce != kernel.AnnounceNever}
	if was := a.current.Swap(&now); was == nil || *was != now {
		loop.Wake(a.changed)
	}
}

// addAnnounced adds what the settings load-balancer and return-routes ask for. ready says whether routes are to be
// announced now.
func (p *hostPlan) addAnnounced(own model.Gateway, balancer, returns string, ready bool) {
	if balancer == model.BalancerAnnounced {
		p.Shared, _ = own.AnnouncedAddress() // CheckAnnounced reports the error
	}
	switch {
	case returns != model.ReturnAnnounced:
	case ready:
		p.Announce = kernel.AnnounceNow
	default:
		p.Announce = kernel.AnnounceLater
	}
}

// Announce keeps the shared address and the announced routes in line with the gateway's state, until ctx ends. It
// sleeps while the settings ask for neither.
func (h *Host) Announce(ctx context.Context) error {
	a := &h.announcement
	var leased announcing
	for tick := (<-chan time.Time)(nil); loop.Wait(ctx, a.changed, tick); {
		want := *a.current.Load()
		tick = nil
		if want.address.IsValid() || want.routes {
			tick = time.After(leaseInterval)
		}
		devices, replies := h.attracts()
		// even if want.routes is false: Run may be making a plan with the old value
		if a.routes.Swap(replies) != replies {
			loop.Wake(h.changed)
		}
		if !devices {
			want.address = netip.Addr{}
		}
		h.lease(leased, want)
		leased = want
	}
	return nil
}

// lease replaces or renews the address on the interface.
func (h *Host) lease(was, want announcing) {
	if was.address.IsValid() && was.address != want.address {
		_ = was.kernel.Lease(was.address, 0) // the address expires anyway
		h.log.Info("shared address withdrawn", "address", was.address)
	}
	var failure *api.Check
	if want.address.IsValid() {
		if err := want.kernel.Lease(want.address, leaseTime); err != nil {
			failure = new(problem.NotAnnounced.New(err.Error(), "the gateway retries automatically"))
		} else if was.address != want.address {
			h.log.Info("shared address offered to the routing daemon", "address", want.address)
		}
	}
	h.announcement.failure.Store(failure)
}

// CheckAnnounced reports why this gateway cannot offer its public address to a routing daemon, if the settings ask for
// that.
func (h *Host) CheckAnnounced() []api.Check {
	if c := h.announcement.failure.Load(); c != nil {
		return []api.Check{*c}
	}
	if now := h.announcement.current.Load(); now != nil && now.address.IsValid() {
		if link := now.kernel.Status().SharedOn; link != "" {
			return []api.Check{problem.NotAnnounced.New(
				fmt.Sprintf("the shared address %s is also on interface %s, so it may stay announced when this gateway fails",
					now.address, link),
				"remove the address from that interface; the gateway adds the address while it is ready")}
		}
	}
	setting := h.store.AdminSetting(model.SettingLoadBalancer)
	if setting != model.BalancerAnnounced {
		return nil
	}
	own, err := h.store.Gateway(h.self)
	if err != nil {
		return nil
	}
	if _, err := own.AnnouncedAddress(); err != nil {
		return []api.Check{problem.NotAnnounced.New(fmt.Sprintf("the public address %s cannot be announced: %v",
			own.Public, err),
			"run the gateway as root, and make the shared IP address its public address; do not assign that address to the host yourself")}
	}
	return nil
}
