package node_test

import (
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// lanHost pings devices from behind a gateway that serves none.
type lanHost struct {
	tun             *vpntest.TUN
	replies, errors atomic.Int64
}

func (h *lanHost) behind(c *node.Config) {
	h.tun = vpntest.NewTUN(0)
	h.tun.Handle(func(p []byte) {
		switch _, _, protocol, icmp, _ := vpntest.Parse(p); {
		case protocol == 1 && icmp[0] == 0:
			h.replies.Add(1)
		case protocol == 1 && icmp[0] == 3:
			h.errors.Add(1)
		}
	})
	c.TUN, c.Standby = h.tun, true
}

var lanAddr = netip.MustParseAddr("198.51.100.7")

const lanPause = 20 * time.Millisecond

// ping pings each device every lanPause during change and for a second around it. It fails the test if a device loses more
// than it would in that time, or if there is an ICMP error.
func (h *lanHost) ping(f *fleet, what string, limit time.Duration, change func()) {
	f.t.Helper()
	h.replies.Store(0)
	stop, sent := make(chan struct{}), make(chan int64)
	go func() {
		for n := int64(0); ; time.Sleep(lanPause) {
			select {
			case <-stop:
				sent <- n
				return
			default:
			}
			for _, d := range f.devices {
				h.tun.Inject(vpntest.EchoRequest(lanAddr, d.Inner, 1, uint16(n), nil))
				n++
			}
		}
	}()
	time.Sleep(time.Second / 2)
	change()
	time.Sleep(time.Second)
	close(stop)
	n := <-sent
	time.Sleep(time.Second / 2)
	lost := n - h.replies.Load()
	f.t.Logf("%s: %d of %d pings lost", what, lost, n)
	if lost < 0 || lost > int64(len(f.devices))*int64(limit/lanPause) || h.errors.Load() > 0 {
		f.t.Errorf("%s: %d of %d pings lost, %d ICMP errors", what, lost, n, h.errors.Load())
	}
}

// wantTrunk checks what the last gateway says of its trunk to another one.
func (f *fleet) wantTrunk(to *nodetest.Gateway, state string) api.Trunk {
	f.t.Helper()
	all, err1 := f.last().ListGateways(f.t.Context())
	checks, err2 := f.last().Doctor(f.t.Context())
	i := slices.IndexFunc(all, func(g api.Gateway) bool { return g.Name == to.Name })
	if err1 != nil || err2 != nil || i < 0 {
		f.t.Fatal(all, err1, err2)
	}
	warns := slices.ContainsFunc(checks, func(c api.Check) bool { return c.Name == "trunk-fallback" })
	if all[i].Trunk.State != state || warns != (state == api.TrunkMesh) {
		f.t.Errorf("trunk to %s: %+v, doctor warns: %v; want %s", to.Name, all[i].Trunk, warns, state)
	}
	return all[i].Trunk
}

func TestAddressesFollowDevices(t *testing.T) {
	t.Parallel()
	var h lanHost
	withFleet(t, "spread, drain, kill, restart", 2, 4, func(f *fleet) {
		a, b, third := f.gateways[0], f.Gateway(3, "c"), f.last()
		lan := api.NewNetwork{Name: "lan", Prefixes: []netip.Prefix{netip.PrefixFrom(lanAddr, 24).Masked()}, Via: []string{third.Name}}
		if _, err := a.AddNetwork(f.t.Context(), lan); err != nil {
			f.t.Fatal(err)
		}
		allowLAN(f.t, f.last())
		f.steerToAnyAddress() // the files do not name b, so a drain would prefer the standby gateway
		time.Sleep(time.Second)
		drain := func(undo bool) {
			if _, err := a.Drain(f.t.Context(), api.Drain{Undo: undo}); err != nil {
				f.t.Error(err)
			}
		}
		f.gateways = []*nodetest.Gateway{a, b, third}
		h.ping(f, "spread", 0, func() {
			b.Start()
			time.Sleep(8 * time.Second)
		})
		f.wantSessions(2, 2, 0)
		h.ping(f, "drain", 0, func() { drain(false) })
		f.wantSessions(0, 4, 0)
		drain(true)
		time.Sleep(3 * time.Second)
		h.ping(f, "kill", 100*time.Millisecond, b.Kill)
		f.wantSessions(4, 0, 0)
		f.wantTrunk(b, api.TrunkNone)
		h.ping(f, "restart, and the other stops", 0, func() {
			b.Start()
			f.WaitReady(15*time.Second, f.gateways...)
			a.Stop()
		})
		f.wantSessions(0, 4, 0)
		if s := f.wantTrunk(b, api.TrunkDirect); s.MeshBytes > s.TxBytes/10 {
			f.t.Errorf("much took the mesh: %+v", s)
		}
	}, h.behind)
}

func TestTrunkOverTheMesh(t *testing.T) {
	t.Parallel()
	var h lanHost
	withFleet(t, "until UDP passes", 2, 1, func(f *fleet) {
		a := f.gateways[0]
		public, other := "a.example.org:51820", netip.MustParseAddr("203.0.113.1")
		f.Names.Store("a.example.org", other)
		if _, err := a.ChangeGateway(f.t.Context(), "a", api.GatewayChange{Public: &public}); err != nil {
			f.t.Fatal(err)
		}
		allowLAN(f.t, f.last())
		seen := tap(f.World)
		f.Internet.Cut(a.Addr, f.last().Addr, true)
		h.ping(f, "without UDP", 0, func() { time.Sleep(8 * time.Second) })
		if s := f.wantTrunk(a, api.TrunkMesh); s.MeshBytes != s.TxBytes || s.RxBytes != s.TxBytes {
			f.t.Errorf("%+v", s)
		}
		if !slices.ContainsFunc(seen.take(1), func(d vpntest.Datagram) bool { return d.To.Addr() == other }) {
			f.t.Error("the public address was not tried")
		}
		f.Internet.Cut(a.Addr, f.last().Addr, false)
		h.ping(f, "with UDP", 0, func() { time.Sleep(5 * time.Second) })
		f.wantTrunk(a, api.TrunkDirect)
	}, h.behind)
}

func TestEvictionEndsTrunk(t *testing.T) {
	t.Parallel()
	var h lanHost
	withFleet(t, "though the evicted one is not told", 2, 1, func(f *fleet) {
		allowLAN(f.t, f.last())
		h.ping(f, "as a member", 0, func() {})
		f.Net.CutOneWay(f.sides(f.gateways[0]))
		it, others := f.sides(f.last())
		f.Net.CutOneWay(it, others)
		if _, err := f.gateways[0].EvictGateway(f.t.Context(), f.last().Name, api.EvictOptions{}); err != nil {
			f.t.Fatal(err)
		}
		time.Sleep(10 * time.Millisecond)
		d, seen := f.devices[0], tap(f.World)
		before := d.Received()
		h.tun.Inject(vpntest.Packet(lanAddr, d.Inner, 17, make([]byte, 500)))
		time.Sleep(50 * time.Millisecond)
		sent := slices.ContainsFunc(seen.take(4), func(m vpntest.Datagram) bool { return m.From.Addr() == f.last().Addr && len(m.Payload) > 500 })
		if !sent || d.Received() != before {
			f.t.Errorf("the evicted gateway has sent: %v; the device got %d packets", sent, d.Received()-before)
		}
	}, h.behind)
}
