package failover

import (
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

var balancerAddr = netip.MustParseAddrPort("203.0.113.100:51820")

func behindBalancer(c *node.Config) { c.Public = balancerAddr.String() }

// balancer is a UDP proxy. It gives new flows to its backends in turn, and takes answers only from a flow's backend.
type balancer struct {
	f     *nodetest.Fleet
	front *vpntest.Bind

	mu       sync.Mutex // guards the fields below
	backends []*nodetest.Gateway
	turn     int
	flows    map[netip.AddrPort]*balancerFlow // by device
	keepPort bool                             // a flow that moves keeps its source, as if the device's address were kept
	timeout  time.Duration                    // after which a silent flow is forgotten; 0: never
	refused  int                              // datagrams from another gateway than the flow's
}

type balancerFlow struct {
	socket  *vpntest.Bind
	backend *nodetest.Gateway
	used    time.Time
}

// withBalancer runs a subtest with gateways behind a balancer, and devices whose flows the balancer has shared out.
func withBalancer(t *testing.T, name, setting string, gateways, devices int, test func(*nodetest.Fleet, *balancer), options ...func(*node.Config)) {
	nodetest.WithFleet(t, name, 0, 0, func(f *nodetest.Fleet) {
		for i := range gateways {
			f.Gateways = append(f.Gateways, f.Gateway(i+1, string(rune('a'+i))))
			f.Last().Start(append(options, behindBalancer)...)
		}
		f.WaitReady(15*time.Second, f.Gateways...)
		nodetest.ChangeSettings(f.T, f.Last(), map[string]string{"load-balancer": setting})
		time.Sleep(8 * time.Second) // new gateways are given devices for a while
		b := &balancer{f: f, backends: f.Gateways, flows: map[netip.AddrPort]*balancerFlow{}}
		b.front = b.listen(balancerAddr.Port(), b.fromDevice)
		for i := range devices {
			d := f.Device(i+1, fmt.Sprint("d", i+1), f.Last(), f.Last(), nodetest.Toward(balancerAddr.Addr()))
			f.Devices = append(f.Devices, f.RepliesWithin(time.Second, d))
		}
		time.Sleep(2 * time.Second)
		test(f, b)
	})
}

// listen opens a socket, and calls handle with b.mu held for each datagram until the test ends.
func (b *balancer) listen(port uint16, handle func(from netip.AddrPort, datagram []byte)) *vpntest.Bind {
	socket := b.f.Internet.Bind(balancerAddr.Addr())
	receivers, _, err := socket.Open(port)
	if err != nil {
		panic(err)
	}
	b.f.T.Cleanup(func() { socket.Close() })
	go func() {
		buffers, sizes, sources := [][]byte{make([]byte, 2048)}, []int{0}, []conn.Endpoint{nil}
		for {
			if _, err := receivers[0](buffers, sizes, sources); err != nil {
				return
			}
			b.mu.Lock()
			handle(sources[0].(*vpntest.Endpoint).AddrPort, buffers[0][:sizes[0]])
			b.mu.Unlock()
		}
	}()
	return socket
}

func (b *balancer) fromDevice(device netip.AddrPort, datagram []byte) {
	flow := b.flows[device]
	if flow == nil || (b.timeout > 0 && time.Since(flow.used) > b.timeout) || (flow.backend == nil && !b.keepPort) {
		flow = &balancerFlow{}
		flow.socket = b.listen(0, func(from netip.AddrPort, answer []byte) {
			switch {
			case flow.backend == nil:
			case from.Addr() != flow.backend.Addr:
				b.refused++
			default:
				b.f.Internet.Send(balancerAddr, device, answer)
			}
		})
		b.flows[device] = flow
	}
	if flow.used = time.Now(); flow.backend == nil {
		flow.backend, b.turn = b.backends[b.turn%len(b.backends)], b.turn+1
	}
	b.f.Internet.Send(flow.socket.Local(), netip.AddrPortFrom(flow.backend.Addr, nodetest.DevicePort), datagram)
}

func (b *balancer) change(f func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	f()
}

// leaveOut ends the flows of a gateway, as after a failed health check. New flows go to backends; none: to all others.
func (b *balancer) leaveOut(g *nodetest.Gateway, backends ...*nodetest.Gateway) {
	b.change(func() {
		if b.backends = backends; len(backends) == 0 {
			b.backends = slices.DeleteFunc(slices.Clone(b.f.Gateways), func(o *nodetest.Gateway) bool { return o == g })
		}
		for _, flow := range b.flows {
			if flow.backend == g {
				flow.backend = nil
			}
		}
	})
}

func (b *balancer) wantNoDirectAnswers() {
	b.f.T.Helper()
	b.change(func() {
		if b.refused > 0 {
			b.f.T.Errorf("%d datagrams came from another gateway than that of their flow", b.refused)
		}
	})
}

func TestBalancerStop(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestBalancerDrain")
	t.Parallel()
	withBalancer(t, "rolling update", "health-checked", 3, 3, func(f *nodetest.Fleet, b *balancer) {
		f.Net.Latency(3*time.Millisecond, 0) // answers overtake the requests for their channels
		stop := nodetest.PingSteadily(f.Devices)
		for i, delay := range []time.Duration{8 * time.Second, 505 * time.Millisecond, 1505 * time.Millisecond} {
			g, begin := f.Gateways[i], time.Now()
			time.AfterFunc(delay, func() { b.leaveOut(g) })
			g.Stop()
			if took := time.Since(begin); took < delay || took > delay+4*time.Second {
				f.T.Errorf("%s stopped after %v, and the balancer took %v", g.Name, took, delay)
			}
			g.Start(behindBalancer)
			f.WaitReady(15*time.Second, f.Gateways...)
			b.leaveOut(nil)
		}
		if lost, _ := stop(); lost > 0 {
			f.T.Errorf("%d pings lost", lost)
		}
		b.wantNoDirectAnswers()
	})
}

func TestBalancerDrain(t *testing.T) {
	t.Parallel()
	withBalancer(t, "waits for the balancer", "health-checked", 2, 2, func(f *nodetest.Fleet, b *balancer) {
		f.Devices[1].Close()
		stop := nodetest.PingSteadily(f.Devices[:1])
		defer stop()
		a, begin := f.Gateways[0], time.Now()
		d := nodetest.Must(a.API().Gateways.Drain(f.T.Context(), api.Drain{}))
		if took := time.Since(begin); d.Left != 1 || !strings.Contains(d.LeftBehind[0].Reason, "load balancer") || took > 31*time.Second {
			f.T.Errorf("while the balancer moves nothing: %+v after %v", d, took)
		}
		time.AfterFunc(6*time.Second, func() { b.leaveOut(a) })
		if d := nodetest.Must(a.API().Gateways.Drain(f.T.Context(), api.Drain{})); d.Left != 0 || d.Moved != 1 {
			f.T.Errorf("when the balancer moves the flow: %+v", d)
		}
	})
	if testenv.Long() {
		withBalancer(t, "a quiet device", "health-checked", 2, 1, func(f *nodetest.Fleet, b *balancer) {
			a := f.Gateways[0]
			if d := nodetest.Must(a.API().Gateways.Drain(f.T.Context(), api.Drain{})); d.Left != 1 {
				f.T.Errorf("while the balancer moves nothing: %+v", d)
			}
			b.leaveOut(a)
			if d := nodetest.Must(a.API().Gateways.Drain(f.T.Context(), api.Drain{})); d.Left != 0 {
				f.T.Errorf("when the balancer moves the flow: %+v", d)
			}
		})
		withBalancer(t, "a device that is offline is not blamed on a NAT", "health-checked", 2, 1, func(f *nodetest.Fleet, _ *balancer) {
			a := f.Gateways[0]
			f.Devices[0].Close()
			d := nodetest.Must(a.API().Gateways.Drain(f.T.Context(), api.Drain{}))
			if d.Left != 1 || strings.Contains(d.LeftBehind[0].Reason, "NAT") {
				f.T.Errorf("%+v", d)
			}
		})
		withBalancer(t, "a device that is switched off is not left behind", "health-checked", 2, 1, func(f *nodetest.Fleet, _ *balancer) {
			time.AfterFunc(time.Second, f.Devices[0].Close)
			if d := nodetest.Must(f.Gateways[0].API().Gateways.Drain(f.T.Context(), api.Drain{})); d.Left != 0 {
				f.T.Errorf("%+v", d)
			}
		})
	}
}

func TestBalancerSpread(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestRebalanceToNewcomer")
	t.Parallel()
	withBalancer(t, "a new backend gets its share", "health-checked", 2, 12, func(f *nodetest.Fleet, b *balancer) {
		f.Gateways = append(f.Gateways, f.Gateway(3, "c"))
		f.Last().Start(behindBalancer)
		time.Sleep(12 * time.Second)
		n := 0
		for _, d := range f.Devices {
			if ownerOf(f, f.RepliesWithin(time.Second, d)) == f.Last() {
				n++
			}
		}
		if n < 3 {
			f.T.Errorf("the new gateway serves %d of 12 devices", n)
		}
		b.wantNoDirectAnswers()
	})
}

func TestBalancerFailover(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		gateways int
		delay    time.Duration // of the health check
		keepPort bool
	}{
		{"new port after the renewal has left", 2, 3500 * time.Millisecond, false},
		{"claim outlasts a slow health check", 3, 8 * time.Second, false},
		{"address is kept", 3, 3500 * time.Millisecond, true},
	}[:testenv.Size(1, 3)] {
		withBalancer(t, c.name, "health-checked", c.gateways, 1, func(f *nodetest.Fleet, b *balancer) {
			f.WantAssessment(true, "health check")
			a, next := f.Gateways[0], f.Shown(f.Last(), f.Devices[0]).Reach.Failures[0].Successor
			to := f.Gateways[1] // not the successor, if there is a choice
			if to.Name == next {
				to = f.Last()
			}
			limit := c.delay + 400*time.Millisecond
			f.Suffer(a, limit, limit, func() {
				a.Disconnect()
				time.Sleep(c.delay)
				if !to.Ready(c.gateways - 1) {
					f.T.Errorf("%s would fail the health check", to.Name)
				}
				b.change(func() { b.keepPort = c.keepPort })
				b.leaveOut(a, to)
				time.Sleep(2 * time.Second)
			})
			if n := f.Logged(`msg="took over"`); n != 1 {
				f.T.Errorf("the device was taken over %d times", n)
			}
			b.wantNoDirectAnswers()
			a.Kill()
		})
	}
	if testenv.Long() {
		withBalancer(t, "the last survivor passes the health check", "health-checked", 3, 1, func(f *nodetest.Fleet, b *balancer) {
			a, other, survivor := f.Gateways[0], f.Gateways[1], f.Gateways[2]
			if f.Shown(a, f.Devices[0]).Reach.Failures[0].Successor == other.Name {
				other, survivor = survivor, other
			}
			f.Suffer(a, 7*time.Second, 7*time.Second, func() {
				a.Disconnect()
				other.Disconnect()
				time.Sleep(6 * time.Second)
				if role, why := survivor.Node.Health().State(); role != "active" {
					f.T.Errorf("the survivor is %s: %s", role, why)
				}
				b.leaveOut(a, survivor)
				time.Sleep(5 * time.Second)
			})
			a.Kill()
			other.Kill()
		})
		withBalancer(t, "the successor has no keys", "health-checked", 3, 1, func(f *nodetest.Fleet, b *balancer) {
			b.change(func() { b.keepPort = true })
			a, next := f.Gateways[0], f.Gateways[f.Shown(f.Last(), f.Devices[0]).Reach.Failures[0].Successor[0]-'a']
			f.Suffer(a, 3*time.Second, 3*time.Second, func() {
				a.Kill()
				next.Kill()
				time.Sleep(2500 * time.Millisecond)
				b.leaveOut(a, slices.DeleteFunc(slices.Clone(f.Gateways[1:]), func(g *nodetest.Gateway) bool { return g == next })...)
				b.change(func() {
					b.backends = slices.DeleteFunc(b.backends, func(g *nodetest.Gateway) bool { return g == next })
				})
				time.Sleep(2 * time.Second)
			})
		})
	}
}

func TestBalancerWithoutHealthCheck(t *testing.T) {
	t.Parallel()
	withBalancer(t, "assessment", "unchecked", 3, 1, func(f *nodetest.Fleet, b *balancer) {
		d := f.Devices[0]
		b.change(func() { b.keepPort = true })
		f.Gateways[0].Kill()
		time.Sleep(time.Second)
		b.leaveOut(f.Gateways[0]) // that shows nothing about the device
		f.Wait("the device is served again", time.Second, func() bool { return d.Ping(nodetest.Inner, 100*time.Millisecond) })
		time.Sleep(4 * time.Second)
		f.WantAssessment(false, "would be cut off (d1)", f.Gateways[1:]...)
		r := f.Shown(f.Last(), d).Reach
		if last := r.Failures[len(r.Failures)-1]; r.Balancer != balancerAddr.String() || !r.Dependent || !strings.Contains(last.Hint, "/readyz") {
			f.T.Errorf("%+v", r)
		}
	})
}

func TestBalancerForgetsFlows(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		setting  string
		gateways int
	}{"known balancer": {"unchecked", 2}, "no setting": {"", 2}, "one gateway": {"", 1}} {
		withBalancer(t, name, c.setting, c.gateways, 1, func(f *nodetest.Fleet, b *balancer) {
			warned := func() bool {
				return slices.ContainsFunc(nodetest.Must(f.Last().API().Report.Doctor(f.T.Context())), func(c api.Check) bool {
					return c.Name == "balancer-flows" && strings.Contains(c.Text, balancerAddr.Addr().String())
				})
			}
			if warned() {
				f.T.Error("doctor warns while the balancer keeps its flows")
			}
			b.change(func() { b.timeout = 3 * time.Second })
			if time.Sleep(90 * time.Second); !warned() {
				f.T.Error("doctor does not name the balancer")
			}
		})
	}
}

func TestBalancerIsNotAssumed(t *testing.T) {
	t.Parallel()
	withBalancer(t, "shared address", "", 2, 1, func(f *nodetest.Fleet, _ *balancer) {
		a := f.Gateways[0]
		want := func(when string, warning bool) {
			warned := slices.ContainsFunc(nodetest.Must(a.API().Report.Doctor(f.T.Context())), func(c api.Check) bool {
				return c.Name == "balancer-unchecked" && c.Result == api.Warn && strings.Contains(c.Hint, "unchecked")
			})
			if at := f.Shown(a, f.Devices[0]).Reach.Balancer; warned != warning || at != "" {
				f.T.Errorf("%s: doctor warns: %v; the device's balancer is %q", when, warned, at)
			}
		}
		want("not told", true)
		nodetest.ChangeSettings(f.T, a, map[string]string{"load-balancer": "absent"})
		want("absent", false)
		nodetest.ChangeSettings(f.T, a, map[string]string{"load-balancer": ""})
		want("unset again", true)
	})
}

// bypassing connects a device whose file names a gateway's own address.
func bypassing(f *nodetest.Fleet, i int, g *nodetest.Gateway) *nodetest.Device {
	private, public := vpntest.NewKey()
	n := api.NewDevice{Name: fmt.Sprint("d", i), PublicKey: base64.StdEncoding.EncodeToString(public[:])}
	n.File.Endpoint = new(netip.AddrPortFrom(g.Addr, nodetest.DevicePort).String())
	e := nodetest.Must(g.API().Fleet.AddDevice(f.T.Context(), n))
	time.Sleep(100 * time.Millisecond)
	d := f.RepliesWithin(time.Second, f.Connect(i, private, e, g))
	f.Devices = append(f.Devices, d)
	time.Sleep(2 * time.Second)
	return d
}

func TestBalancerIsBypassed(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestBalancerFailover")
	t.Parallel()
	withBalancer(t, "the device is taken over directly", "health-checked", 2, 0, func(f *nodetest.Fleet, _ *balancer) {
		a := f.Gateways[0]
		d := bypassing(f, 1, a)
		if at := f.Shown(a, d).Reach.Balancer; at != "" {
			f.T.Errorf("the device is said to send to %s", at)
		}
		a.Kill()
		time.Sleep(2 * time.Second)
		f.RepliesWithin(time.Second, d)
	})
}

func TestBalancerDeafGateway(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestDeafGateway")
	t.Parallel()
	withBalancer(t, "calls to other devices count", "unchecked", 2, 0, func(f *nodetest.Fleet, _ *balancer) {
		bypassing(f, 1, f.Gateways[0])
		bypassing(f, 2, f.Last())
		f.Deafen(f.Last())
		time.Sleep(10 * time.Second)
		if nodetest.Must(f.Last().Status(f.T.Context())).Ready {
			f.T.Error("the deaf gateway has not isolated itself")
		}
		f.Heal()
	}, answersARP)
}
