package network

import (
	"context"
	"errors"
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
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/vpn"
	"gatemesh/vpn/tun"
)

// fakeHost is a gateway whose host has the tunnel and a router.
type fakeHost struct {
	*Paths
	drops, routerSilent, overloaded, away, hasLeft atomic.Bool
	overruns, echoes                               atomic.Uint64
}

func (h *fakeHost) EchoHost(_ context.Context, _, to netip.Addr, _ int) bool {
	if h.echoes.Add(1); h.overloaded.Load() {
		h.overruns.Add(1)
		return false
	}
	return to == fakeInner || !h.drops.Load() && !h.routerSilent.Load()
}

func (*fakeHost) EchoPartner(context.Context, vpn.PartnerID, int) bool { return true }
func (*fakeHost) SetLinkMTU(vpn.PartnerID, int)                        {}

// fakeKernel is the PathKernel of a fakeHost.
type fakeKernel struct{ *fakeHost }

var fakeInner = netip.MustParseAddr("100.64.0.1")

func (fakeKernel) Paths(tun.PathQuery) ([]tun.Path, error) {
	return []tun.Path{
		{Kind: tun.ToInner, To: fakeInner, Interface: "gatemesh0"},
		{Kind: tun.ToRouter, To: netip.MustParseAddr("192.0.2.254"), Interface: "eth0"},
	}, nil
}
func (fakeKernel) Explain(tun.Path) string { return "" }
func (k fakeKernel) Overruns() uint64      { return k.overruns.Load() }

// want checks the result of the first check, and whether the gateway has left.
func (h *fakeHost) want(t *testing.T, result, text string, away bool) {
	t.Helper()
	if c := h.Check(); len(c) == 0 || c[0].Result != result || !strings.Contains(c[0].Text, text) || h.away.Load() != away {
		t.Errorf("%v, away %v; want %s: %s, away %v", c, h.away.Load(), result, text, away)
	}
}

func newFakeHost(store *cluster.Store, self cluster.Node) *fakeHost {
	h := new(fakeHost)
	h.Paths = NewPaths(PathsConfig{
		Self: self, Store: store, Engine: h, MTU: 1420, Log: slog.New(slog.DiscardHandler),
		Kernel: func() (PathKernel, []string) { return fakeKernel{h}, nil }, HostChanged: func() bool { return false },
		Away: func(why string) { h.away.Store(why != ""); h.hasLeft.Store(true) },
		Ping: func(context.Context, netip.AddrPort) error {
			if h.routerSilent.Load() {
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
			store, err := cluster.Open(cluster.Config{Node: cluster.Node{1}, Log: slog.New(slog.DiscardHandler)})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithCancel(t.Context())
			var running sync.WaitGroup
			defer func() { cancel(); running.Wait(); store.Close() }()
			hosts := []*fakeHost{newFakeHost(store, cluster.Node{1}), newFakeHost(store, cluster.Node{2})}
			for i, h := range hosts {
				running.Go(func() { _ = h.Run(ctx) })
				running.Go(func() {
					for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
						e := mesh.Event{Kind: mesh.Heartbeat, Member: mesh.Member{ID: mesh.ID(h.cfg.Self)}}
						hosts[1-i].OnPeer(e, h.Heartbeat(), !h.away.Load(), false)
					}
				})
			}
			test(t, hosts[0], hosts[1])
		})
	})
}

func TestPaths(t *testing.T) {
	const settled = 10 * time.Second
	withTwoHosts(t, "one host breaks, then the other", func(t *testing.T, a, b *fakeHost) {
		if c := a.Check(); len(c) > 0 {
			t.Errorf("before any probe: %v", c)
		}
		time.Sleep(settled)
		a.want(t, api.OK, "router 192.0.2.254 on eth0", false)
		a.drops.Store(true)
		time.Sleep(settled)
		a.want(t, api.Fail, "drops forwarded packets", true)
		b.drops.Store(true)
		time.Sleep(settled)
		a.want(t, api.Fail, "drops forwarded packets", false)
		b.want(t, api.Fail, "drops forwarded packets", false)
	})
	withTwoHosts(t, "it returns after the repair", func(t *testing.T, a, _ *fakeHost) {
		time.Sleep(settled)
		a.drops.Store(true)
		time.Sleep(settled)
		a.drops.Store(false)
		time.Sleep(settled / 2)
		a.want(t, api.Warn, "pass this host again", true)
		time.Sleep(recoverFor + settled/2)
		a.want(t, api.OK, "", false)
	})
	withTwoHosts(t, "both break", func(t *testing.T, a, b *fakeHost) {
		time.Sleep(settled)
		a.drops.Store(true)
		b.drops.Store(true)
		a.Probe(t.Context())
		a.want(t, api.Fail, "drops forwarded packets", false)
		if time.Sleep(time.Minute); a.hasLeft.Load() || b.hasLeft.Load() {
			t.Error("a gateway has left")
		}
	})
	withTwoHosts(t, "a firewall that never passed pings", func(t *testing.T, a, b *fakeHost) {
		a.drops.Store(true)
		time.Sleep(settled)
		b.drops.Store(true)
		time.Sleep(time.Minute)
		a.want(t, api.Warn, "drops forwarded packets", false)
		b.want(t, api.Fail, "drops forwarded packets", false)
	})
	withTwoHosts(t, "silent routers", func(t *testing.T, a, b *fakeHost) {
		a.routerSilent.Store(true)
		time.Sleep(settled)
		b.routerSilent.Store(true)
		before := a.echoes.Load()
		time.Sleep(time.Minute)
		a.want(t, api.OK, "answered by this gateway at 100.64.0.1", false)
		b.want(t, api.Warn, "has ceased to answer", false)
		if n := a.echoes.Load() - before; n > 45 {
			t.Errorf("%d echoes in a minute", n)
		}
	})
	withTwoHosts(t, "overload", func(t *testing.T, a, _ *fakeHost) {
		time.Sleep(settled)
		a.overloaded.Store(true)
		time.Sleep(time.Minute)
		a.want(t, api.OK, "", false)
		if c := a.Probe(t.Context()); len(c) != 1 || c[0].Result != api.Warn {
			t.Errorf("doctor says %v", c)
		}
	})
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
			t.Errorf("%+v", s)
		}
	})
}

func FuzzPathReport(f *testing.F) {
	own := []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")}
	r := encodeAddresses([]tun.Path{{Own: own[0]}, {Own: own[1]}}).with(uplinkHistory{state: api.ProbeAnswered}, time.Now())
	addresses, history := r.split()
	if _, w := decodeUplink(history, time.Now()); !slices.Equal(decodeAddresses(addresses), own) || w.state != api.ProbeAnswered {
		f.Errorf("%x: %v, %+v", r, decodeAddresses(addresses), w)
	}
	f.Add([]byte(r))
	f.Add([]byte{2, 255, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		if addresses, _ := pathReport(b).split(); len(decodeAddresses(addresses)) > maxReportedAddresses {
			t.Error("too many addresses")
		}
	})
}
