package probe

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

// fakeHost is a gateway whose host has the tunnel and a router.
type fakeHost struct {
	*Paths
	drops            atomic.Bool // forwarding is off on eth0
	routerSilent     atomic.Bool
	overloaded       atomic.Bool // the TUN drops all packets
	away             atomic.Bool // the gateway has evacuated its devices
	hasLeft          atomic.Bool // away has been set or cleared
	overruns, echoes atomic.Uint64

	extra    atomic.Pointer[kernel.Path] // a third path
	filtered atomic.Pointer[netip.Addr]  // the firewall drops the pings of devices for this address
	down     atomic.Pointer[string]      // an interface
	host     atomic.Pointer[kernel.Status]
	busy     atomic.Bool   // the TUN drops other packets
	steady   atomic.Bool   // the host reports no changes
	fullSize atomic.Uint64 // counts the full-size echoes to the router

	neighbour atomic.Pointer[kernel.Path] // a fourth path
	silent    atomic.Pointer[netip.Addr]  // answers nobody
}

func (h *fakeHost) isSilent(a netip.Addr) bool {
	silent := h.silent.Load()
	return silent != nil && *silent == a
}

func (h *fakeHost) EchoHost(_ context.Context, _, to netip.Addr, size int) bool {
	if size > vpn.MinEchoSize && to == fakeRouter {
		h.fullSize.Add(1)
	}
	h.echoes.Add(1)
	if h.overloaded.Load() || h.busy.Load() {
		h.overruns.Add(1)
	}
	switch filtered := h.filtered.Load(); {
	case h.overloaded.Load() || (filtered != nil && *filtered == to) || h.isSilent(to):
		return false
	case to == fakeRouter:
		return !h.drops.Load() && !h.routerSilent.Load()
	}
	return to == fakeInner || fakeKernel{h}.Explain(*h.extra.Load()) == ""
}

func (*fakeHost) EchoPartner(context.Context, vpn.PartnerID, int) bool { return true }
func (*fakeHost) SetLinkMTU(vpn.PartnerID, int)                        {}

// addRouter gives the host a second router, in a /24 or /120.
func (h *fakeHost) addRouter(address, name string) {
	to := netip.MustParseAddr(address)
	h.extra.Store(&kernel.Path{Kind: kernel.ToRouter, To: to, Interface: name, Subnet: netip.PrefixFrom(to, to.BitLen()-8).Masked()})
}

// fakeKernel is the PathKernel of a fakeHost.
type fakeKernel struct{ *fakeHost }

var fakeInner, fakeRouter = netip.MustParseAddr("100.64.0.1"), netip.MustParseAddr("192.0.2.254")

func (k fakeKernel) Paths(kernel.PathQuery) ([]kernel.Path, error) {
	all := []kernel.Path{{Kind: kernel.ToInner, To: fakeInner, Interface: "gatemesh0"}, {Kind: kernel.ToRouter, To: fakeRouter, Interface: "eth0"}}
	if extra := k.extra.Load(); extra != nil {
		all = append(all, *extra)
	}
	if neighbour := k.neighbour.Load(); neighbour != nil {
		all = append(all, *neighbour)
	}
	return all, nil
}

func (k fakeKernel) Explain(p kernel.Path) string {
	switch down := k.down.Load(); {
	case down != nil && *down == p.Interface:
		return p.Interface + " is down"
	case k.drops.Load() && p.Interface == "eth0":
		return "forwarding is off"
	}
	return ""
}

func (k fakeKernel) Overruns() uint64 { return k.overruns.Load() }

// Whether a gateway has evacuated its devices.
const stays, leaves = false, true

// want checks the result of the first check, and whether the gateway has left.
func (h *fakeHost) want(t *testing.T, result, text string, away bool) {
	t.Helper()
	if got := h.away.Load(); got != away {
		t.Errorf("the gateway is away: %v, want %v", got, away)
	}
	checks := h.Check()
	if len(checks) == 0 {
		t.Errorf("Check returns nothing, want %s with %q", result, text)
	} else if c := checks[0]; c.Result != result || !strings.Contains(c.Text, text) {
		t.Errorf("Check = %v, want first %s with %q", checks, result, text)
	}
}

// hasMissed reports whether a path has had no reply in the last round.
func (h *fakeHost) hasMissed() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.paths, func(p path) bool { return p.empty > 0 })
}

func newFakeHost(store *cluster.Store, self gateway.ID) *fakeHost {
	h := new(fakeHost)
	h.host.Store(new(kernel.Status))
	h.Paths = NewPaths(PathsConfig{
		Self:        self,
		Store:       store,
		Peers:       new(peers.Tracker),
		Engine:      h,
		MTU:         1420,
		Log:         slog.New(slog.DiscardHandler),
		Kernel:      func() (PathKernel, kernel.Status) { return fakeKernel{h}, *h.host.Load() },
		HostChanged: func() bool { return !h.steady.Load() },
		Evacuation:  NewEvacuation(func(why string) { h.away.Store(why != ""); h.hasLeft.Store(true) }, slog.New(slog.DiscardHandler)),
		Ping: func(_ context.Context, to netip.AddrPort) error {
			if h.routerSilent.Load() || h.isSilent(to.Addr()) {
				return errors.New("no answer")
			}
			return nil
		},
	})
	return h
}

// withTwoHosts runs a test with two gateways that exchange heartbeats. Their first round is still to come.
func withTwoHosts(t *testing.T, name string, test func(t *testing.T, a, b *fakeHost)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			store, err := cluster.Open(cluster.Config{Node: gateway.ID{1}, Log: slog.New(slog.DiscardHandler)})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithCancel(t.Context())
			var running sync.WaitGroup
			defer func() { cancel(); running.Wait(); store.Close() }()
			hosts := []*fakeHost{newFakeHost(store, gateway.ID{1}), newFakeHost(store, gateway.ID{2})}
			for i, h := range hosts {
				running.Go(func() { _ = h.Run(ctx) })
				running.Go(func() {
					for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
						r := peers.Report{Serving: !h.away.Load()}
						h.Report(&r.Probes)
						member := mesh.Member{ID: h.cfg.Self, Key: []byte{1}, Status: mesh.Alive, Linked: true, Heartbeat: r.Encode()}
						hosts[1-i].cfg.Peers.Observe(mesh.Event{Kind: mesh.Heartbeat, Member: member})
						hosts[1-i].OnPeers()
					}
				})
			}
			test(t, hosts[0], hosts[1])
		})
	})
}

func TestProbesAreSmall(t *testing.T) {
	withTwoHosts(t, "unless there is a reason", func(t *testing.T, a, _ *fakeHost) {
		a.steady.Store(true)
		want := func(after time.Duration, n uint64, when string) {
			t.Helper()
			time.Sleep(after)
			if got := a.fullSize.Swap(0); got != n {
				t.Errorf("%s: %d full-size echoes, want %d", when, got, n)
			}
		}
		want(4*time.Second, 1, "on a new path")
		want(57*time.Second, 0, "within a minute")
		want(3*time.Second, 1, "after a minute")
		a.routerSilent.Store(true)
		want(2*time.Second+attemptInterval+time.Millisecond, 2, "after a miss")
	})
}

// A gateway whose host forwards nothing leaves only if a witness, here the other gateway, shows that its own host works.
func TestPaths(t *testing.T) {
	const settled = 10 * time.Second
	withTwoHosts(t, "one host breaks, then the other", func(t *testing.T, a, b *fakeHost) {
		if c := a.Check(); len(c) > 0 {
			t.Errorf("before any probe, Check = %v, want nothing", c)
		}
		time.Sleep(settled)
		a.want(t, api.OK, "router 192.0.2.254 on eth0", stays)
		a.drops.Store(true)
		time.Sleep(settled)
		a.want(t, api.Fail, "forwarding is off", leaves)
		b.drops.Store(true)
		time.Sleep(settled)
		a.want(t, api.Fail, "forwarding is off", stays)
		b.want(t, api.Fail, "forwarding is off", stays)
	})
	withTwoHosts(t, "it returns after the repair", func(t *testing.T, a, _ *fakeHost) {
		time.Sleep(settled)
		a.drops.Store(true)
		time.Sleep(settled)
		a.drops.Store(false)
		time.Sleep(settled / 2)
		a.want(t, api.Warn, "this host succeed again", leaves)
		time.Sleep(recoverFor + settled/2)
		a.want(t, api.OK, "", stays)
	})
	withTwoHosts(t, "both break", func(t *testing.T, a, b *fakeHost) {
		time.Sleep(settled)
		a.drops.Store(true)
		b.drops.Store(true)
		a.Probe(t.Context())
		a.want(t, api.Fail, "forwarding is off", stays)
		time.Sleep(time.Minute)
		if a.hasLeft.Load() || b.hasLeft.Load() {
			t.Error("a gateway has left")
		}
	})
	withTwoHosts(t, "a host that never passed pings", func(t *testing.T, a, b *fakeHost) {
		a.drops.Store(true)
		time.Sleep(settled)
		b.drops.Store(true)
		time.Sleep(time.Minute)
		a.want(t, api.Warn, "forwarding is off", stays)
		b.want(t, api.Fail, "forwarding is off", stays)
	})
	withTwoHosts(t, "silent routers", func(t *testing.T, a, b *fakeHost) {
		a.routerSilent.Store(true)
		time.Sleep(settled)
		b.routerSilent.Store(true)
		before := a.echoes.Load()
		time.Sleep(time.Minute)
		a.want(t, api.OK, "answered by this gateway at 100.64.0.1", stays)
		b.want(t, api.Warn, "has stopped answering", stays)
		if n := a.echoes.Load() - before; n > 45 {
			t.Errorf("%d echoes in a minute, want at most 45", n)
		}
	})
	withTwoHosts(t, "overload", func(t *testing.T, a, _ *fakeHost) {
		time.Sleep(settled)
		a.overloaded.Store(true)
		time.Sleep(time.Minute)
		if c := a.Check(); len(c) > 0 {
			t.Errorf("Check = %v, want neither ok nor a problem", c)
		}
		if a.hasLeft.Load() {
			t.Error("the overloaded gateway has left")
		}
		if c := a.Probe(t.Context()); len(c) != 1 || c[0].Result != api.Warn {
			t.Errorf("Probe = %v, want one warning", c)
		}
	})
	withTwoHosts(t, "an outage under load", func(t *testing.T, a, _ *fakeHost) {
		time.Sleep(settled)
		a.busy.Store(true)
		a.drops.Store(true)
		time.Sleep(settled)
		a.want(t, api.Fail, "forwarding is off", leaves)
	})
	withTwoHosts(t, "IPv6 is prohibited", func(t *testing.T, a, b *fakeHost) {
		a.addRouter("2001:db8::1", "eth0")
		b.addRouter("2001:db8::1", "eth0")
		a.filtered.Store(&a.extra.Load().To)
		a.host.Store(&kernel.Status{Blocking: []string{"six"}, Blocking6: []string{"six"}})
		time.Sleep(time.Minute)
		a.want(t, api.Warn, "chain six", stays)
		a.filtered.Store(&fakeRouter)
		time.Sleep(time.Minute)
		a.want(t, api.Warn, "drops forwarded packets", leaves) // the chain is not the cause for IPv4, and now nothing is forwarded
	})
	withTwoHosts(t, "a chain begins to drop IPv6, and the witness has no IPv6", func(t *testing.T, a, _ *fakeHost) {
		a.addRouter("2001:db8::1", "eth0")
		time.Sleep(settled)
		a.host.Store(&kernel.Status{Blocking: []string{"six"}, Blocking6: []string{"six"}})
		time.Sleep(time.Minute)
		a.want(t, api.Warn, "chain six", stays)
	})
	for _, silent := range []bool{false, true} {
		withTwoHosts(t, fmt.Sprint("a chain forwards only pings; silent routers: ", silent), func(t *testing.T, a, b *fakeHost) {
			a.routerSilent.Store(silent)
			b.routerSilent.Store(silent)
			a.host.Store(&kernel.Status{Blocking: []string{"ufw"}, Blocking4: []string{"ufw"}})
			time.Sleep(2 * settled)
			a.want(t, api.Fail, "chain ufw", leaves)
			b.host.Store(a.host.Load())
			time.Sleep(2 * settled)
			a.want(t, api.Fail, "chain ufw", stays)
			b.want(t, api.Fail, "chain ufw", stays)
		})
	}
	withTwoHosts(t, "a chain drops all", func(t *testing.T, a, _ *fakeHost) {
		a.filtered.Store(&fakeRouter)
		a.host.Store(&kernel.Status{Blocking: []string{"four"}, Blocking4: []string{"four"}})
		time.Sleep(2 * settled)
		a.want(t, api.Fail, "chain four", leaves)
	})
	for router, result := range map[string]string{"10.0.1.2": api.Fail, "10.0.2.1": api.Warn} {
		withTwoHosts(t, "a second interface is lost, and the witness reaches "+router, func(t *testing.T, a, b *fakeHost) {
			a.addRouter("10.0.1.1", "eth1")
			b.addRouter(router, "eth1")
			time.Sleep(settled)
			a.down.Store(new("eth1"))
			time.Sleep(settled)
			wantFailure := result == api.Fail
			a.want(t, result, "eth1 is down", wantFailure)
			if got := slices.ContainsFunc(a.Check(), problem.PathFails.Is); got != wantFailure {
				t.Errorf("the health check fails: %v, want %v", got, wantFailure)
			}
		})
	}
	withTwoHosts(t, "the witness has lost its router", func(t *testing.T, a, b *fakeHost) {
		time.Sleep(settled)
		b.routerSilent.Store(true)
		a.filtered.Store(&fakeInner)
		a.down.Store(new("gatemesh0"))
		time.Sleep(time.Minute)
		a.want(t, api.Warn, "gatemesh0 is down", stays)
	})
	withTwoHosts(t, "the witness probes the interface that is lost", func(t *testing.T, a, b *fakeHost) {
		a.addRouter("10.0.1.1", "eth1")
		b.addRouter("10.0.1.1", "eth1")
		addressOfA := netip.MustParseAddr("2001:db8::a")
		b.neighbour.Store(&kernel.Path{Kind: kernel.ToNeighbour, To: addressOfA, Interface: "eth1"})
		time.Sleep(settled)
		a.down.Store(new("eth1"))
		b.silent.Store(&addressOfA)
		time.Sleep(2 * settled)
		a.want(t, api.Fail, "eth1 is down", leaves)
		b.want(t, api.Warn, "has stopped answering", stays)
	})
	withTwoHosts(t, "the witness misses one round, then forwards nothing", func(t *testing.T, a, b *fakeHost) {
		time.Sleep(settled)
		a.drops.Store(true)
		time.Sleep(settled)
		a.hasLeft.Store(false)
		b.routerSilent.Store(true)
		for !b.hasMissed() {
			time.Sleep(100 * time.Millisecond)
		}
		b.routerSilent.Store(false)
		time.Sleep(settled)
		if a.hasLeft.Load() {
			t.Error("the broken gateway has taken devices again")
		}
		a.want(t, api.Fail, "forwarding is off", leaves)
		b.routerSilent.Store(true)
		time.Sleep(2 * settled)
		a.want(t, api.Fail, "forwarding is off", stays)
	})
	withTwoHosts(t, "the witness loses one of two routers, then breaks", func(t *testing.T, a, b *fakeHost) {
		b.addRouter("10.0.1.1", "eth1")
		time.Sleep(settled)
		a.drops.Store(true)
		time.Sleep(settled)
		b.silent.Store(&b.extra.Load().To)
		time.Sleep(time.Minute)
		a.want(t, api.Fail, "forwarding is off", leaves)
		b.drops.Store(true)
		time.Sleep(2 * settled)
		a.want(t, api.Fail, "forwarding is off", stays)
		b.want(t, api.Fail, "forwarding is off", stays)
	})
	withTwoHosts(t, "nobody leaves for a witness with a silent router", func(t *testing.T, a, b *fakeHost) {
		b.addRouter("10.0.1.1", "eth1")
		time.Sleep(settled)
		b.silent.Store(&b.extra.Load().To)
		time.Sleep(settled)
		a.drops.Store(true)
		time.Sleep(time.Minute)
		a.want(t, api.Fail, "forwarding is off", stays)
	})
	for _, to := range []netip.Addr{fakeInner, fakeRouter} {
		withTwoHosts(t, "ICMP is filtered for "+to.String(), func(t *testing.T, a, _ *fakeHost) {
			time.Sleep(settled)
			a.filtered.Store(&to)
			time.Sleep(time.Minute)
			a.want(t, api.Warn, "firewall", stays)
			if slices.ContainsFunc(a.Check(), problem.PathFails.Is) {
				t.Error("the health check fails")
			}
		})
	}
	withTwoHosts(t, "a remembered address is routed elsewhere", func(t *testing.T, a, _ *fakeHost) {
		a.addRouter("10.0.1.1", "eth1")
		time.Sleep(settled)
		lan := *a.extra.Load()
		a.extra.Store(&kernel.Path{Kind: kernel.ToHost, To: lan.To, Interface: "eth0"}) // where a stranger would answer
		a.down.Store(new("eth1"))
		time.Sleep(settled)
		a.want(t, api.Warn, "eth1 is down", stays)
		a.extra.Store(&kernel.Path{Kind: kernel.ToHost, To: lan.To, Interface: "bond0", Subnet: lan.Subnet})
		time.Sleep(settled)
		a.want(t, api.OK, "10.0.1.1 on bond0", stays)
	})
	withTwoHosts(t, "a cancelled round", func(t *testing.T, a, _ *fakeHost) {
		h := newFakeHost(a.cfg.Store, gateway.ID{3})
		h.Probe(t.Context())
		h.drops.Store(true)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		h.cfg.Kernel = func() (PathKernel, kernel.Status) { cancel(); return nil, kernel.Status{} }
		h.Probe(ctx)
		h.Probe(t.Context())
		if c := h.Check(); len(c) > 0 {
			t.Errorf("without a kernel, Check = %v, want nothing", c)
		}
	})
}

func TestSubnetBehindAPolicyRouteIsProbed(t *testing.T) {
	subnet := kernel.Path{Kind: kernel.ToSubnet, To: netip.MustParseAddr("10.0.1.1"), Interface: "eth1", Subnet: netip.MustParsePrefix("10.0.1.0/24")}
	neighbour := path{Path: kernel.Path{Kind: kernel.ToNeighbour, To: netip.MustParseAddr("10.0.1.7"), Interface: "eth2"}}
	for size, want := range map[int]int{1420: 0, 0: 1} {
		all := []path{neighbour.after(sample{size: size}, 1420, time.Time{})}
		if c := checkUnprobed(all, []kernel.Path{subnet}, func(kernel.Path) string { return "routed to eth2" }); len(c) != want {
			t.Errorf("after a reply of %d bytes, checkUnprobed = %v, want %d checks", size, c, want)
		}
	}
}

func TestLinkMTUNeedsAgreement(t *testing.T) {
	for name, c := range map[string]struct{ first, second, want int }{
		"equal sizes":       {first: 1312, second: 1312, want: 1312},
		"different sizes":   {first: 1312, second: 1216},
		"only small echoes": {first: 64, second: 64},
	} {
		link := path{gateway: gateway.ID{1}}
		link = link.after(sample{size: c.first}, 1420, time.Time{}).after(sample{size: c.second}, 1420, time.Time{})
		if link.mtu != c.want {
			t.Errorf("%s: the MTU is %d, want %d", name, link.mtu, c.want)
		}
	}
}

func TestSizesAreSearchedOnlyAfterAReply(t *testing.T) {
	for mtu, want := range map[int]int{0: 0, 1300: 1280} {
		synctest.Test(t, func(t *testing.T) {
			var searched atomic.Bool
			echo := func(_ context.Context, size int) bool {
				if size >= minLinkMTU && size < 1420 {
					searched.Store(true)
				}
				time.Sleep(900 * time.Millisecond)
				return size <= mtu
			}
			if s := (prober{echo: echo, full: 1420, smaller: linkSizes}).run(t.Context()); s.size != want {
				t.Errorf("with the MTU %d, run finds the size %d, want %d", mtu, s.size, want)
			}
			if got, want := searched.Load(), mtu > 0; got != want {
				t.Errorf("with the MTU %d, run tries other sizes: %t, want %t", mtu, got, want)
			}
		})
	}
}

func TestLateReplyCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		echo := func(ctx context.Context, _ int) bool {
			select {
			case <-ctx.Done():
				return false
			case <-time.After(1400 * time.Millisecond):
				return true
			}
		}
		if s := (prober{echo: echo, full: 1420, smaller: linkSizes}).run(t.Context()); s.size != 1420 {
			t.Errorf("run = %+v, want the size 1420", s)
		}
	})
}
