package traffic

import (
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func TestDeviceQuality(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "a failover, loss and a small MTU", 3, 1, func(f *nodetest.Fleet) {
		ctx, d := f.T.Context(), f.Devices[0]
		send := func(n int) {
			for range n {
				d.TUN.Inject(vpntest.EchoRequest(d.Inner, nodetest.Inner, 9, 9, nil))
				time.Sleep(40 * time.Millisecond)
			}
		}
		line := func(at *nodetest.Gateway) (sum api.Line) {
			for _, s := range f.History(at, d.Name).Traffic {
				if s.Line != nil {
					sum.Packets, sum.Lost, sum.RoundTrip = sum.Packets+s.Line.Packets, sum.Lost+s.Line.Lost, max(sum.RoundTrip, s.Line.RoundTrip)
				}
			}
			return sum
		}
		f.Internet.SetFaults(vpntest.Faults{Latency: 15 * time.Millisecond})
		send(50)
		dead := d.At(f.T, f.Gateways...)
		dead.Kill()
		send(300)
		owner := d.At(f.T, f.Gateways...)
		other := f.Gateways[slices.IndexFunc(f.Gateways, func(g *nodetest.Gateway) bool { return g != dead && g != owner })]
		if q := nodetest.Must(other.API().Fleet.ShowDevice(ctx, d.Name)).Quality; q.Lost != 0 || q.Packets == 0 || q.RoundTrip != 30 || q.MTU != 1420 || line(other).Lost != 0 {
			f.T.Errorf("after a failover: %+v; in the history %+v", q, line(other))
		}
		if p := nodetest.Must(other.API().Fleet.PingDevice(ctx, d.Name)); len(p.RoundTrips) != p.Sent || p.RoundTrips[0] != 30 || p.Largest != 1420 || p.Gateway != owner.Name || p.Finding != "" {
			f.T.Errorf("ping of a good line: %+v", p)
		}

		for range 20 {
			f.Internet.CutOneWay(d.Addr, owner.Addr, true)
			send(1)
			f.Internet.CutOneWay(d.Addr, owner.Addr, false)
			send(4)
		}
		send(200)
		shown := nodetest.Must(other.API().Fleet.ShowDevice(ctx, d.Name))
		if shown.Quality.Lost != 20 || !slices.Contains(shown.Problems, api.PacketLoss) || line(other).Lost != 20 || line(other).RoundTrip < 30 {
			f.T.Errorf("with loss: %+v %v; in the history %+v", shown.Quality, shown.Problems, line(other))
		}

		f.Internet.LimitSize(d.Addr, owner.Addr, 1350+32)
		if p := nodetest.Must(owner.API().Fleet.PingDevice(ctx, d.Name)); p.Largest != 1340 || !strings.Contains(p.Hint, "--mtu 1340") {
			f.T.Errorf("ping of a narrow line: %+v", p)
		}
	})
}

func TestDeviceTraffic(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "rate, last seen, totals and the busiest device", 2, 2, func(f *nodetest.Fleet) {
		ctx, busy := f.T.Context(), f.Devices[1]
		owner, other := f.Gateways[0], f.Gateways[1]
		if busy.At(f.T, other) == other {
			owner, other = other, owner
		}
		time.Sleep(30 * time.Second)
		before, began := busy.Peer(f.T), time.Now()
		for range 100 {
			f.RepliesWithin(time.Second, busy)
			time.Sleep(50 * time.Millisecond)
		}
		rate := float64(busy.Peer(f.T).TxBytes-before.TxBytes) / time.Since(began).Seconds()
		list, _, err := other.API().Fleet.SearchDevices(ctx, api.DeviceQuery{Page: api.Page{Sort: "-rate"}})
		if f.OK(err); list[0].Name != busy.Name || math.Abs(float64(list[0].Rate.Rx)/rate-1) > 0.05 || time.Since(*list[0].LastSeen) > 2*time.Second {
			f.T.Errorf("first by rate: %s with %+v, want %.0f; seen at %v", list[0].Name, list[0].Rate, rate, list[0].LastSeen)
		}

		owner.Stop()
		time.Sleep(10 * time.Second)
		f.RepliesWithin(time.Second, busy)
		client, shown := busy.Peer(f.T), nodetest.Must(other.API().Fleet.ShowDevice(ctx, busy.Name))
		if math.Abs(float64(shown.RxBytes+shown.TxBytes)/float64(client.RxBytes+client.TxBytes)-1) > 0.02 || float64(shown.Rate.Rx) > rate/10 {
			f.T.Errorf("after a move: %d and %d bytes at %+v; the client has %+v", shown.RxBytes, shown.TxBytes, shown.Rate, client)
		}

		nodetest.Must(other.API().Fleet.RekeyDevice(ctx, busy.Name, api.NewKey{PublicKey: nodetest.NewPublicKey()}))
		time.Sleep(5 * time.Second)
		rekeyed, top := nodetest.Must(other.API().Fleet.ShowDevice(ctx, busy.Name)), nodetest.Must(other.API().Activity.History(ctx, api.HistoryQuery{Top: 5})).Busiest
		if len(top) != 2 || top[0].Name != busy.Name || top[0].Rx != rekeyed.RxBytes || rekeyed.RxBytes < shown.RxBytes*99/100 {
			f.T.Errorf("with a new key: %d bytes; busiest %+v", rekeyed.RxBytes, top)
		}
		f.WantRefusal(nodetest.ErrorOf(other.API().Activity.History(ctx, api.HistoryQuery{Top: 101})), "101 busiest")
	})
}

func TestSpeedLimitFollowsTheDevice(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "a tag, a failover, a restart and its own limit", 2, 1, func(f *nodetest.Fleet) {
		d, ctx := f.Devices[0], f.T.Context()
		first, second := f.Gateways[0], f.Gateways[1]
		if d.At(f.T, second) == second {
			first, second = second, first
		}
		wantLimited := func(when string, want bool) {
			f.T.Helper()
			time.Sleep(time.Second)
			began := time.Now()
			var pings sync.WaitGroup
			for range 50 { // at 100 kb/s they take a third of a second
				pings.Go(func() { d.Ping(nodetest.Inner, 2*time.Second) })
			}
			pings.Wait()
			if took := time.Since(began); (took > 200*time.Millisecond) != want || took > time.Second {
				f.T.Errorf("%s, the pings took %v", when, took)
			}
		}
		nodetest.Must(second.API().Fleet.SetDetails(ctx, api.DetailChange{Devices: []string{d.Name}, Tag: []string{"guest"}}))
		wantLimited("without a limit", false)
		nodetest.Must(second.API().Settings.ChangeSettings(ctx, map[string]string{"download-limits": "guest=100k"}))
		wantLimited("with a limit for its tag", true)
		first.Kill()
		time.Sleep(5 * time.Second)
		wantLimited("after a failover", true)
		second.Stop()
		second.Start()
		f.Wait("the device is back", time.Minute, func() bool { return d.Ping(nodetest.Inner, time.Second) })
		wantLimited("after a restart", true)
		nodetest.Must(second.API().Settings.ChangeSettings(ctx, map[string]string{"download-limits": ""}))
		wantLimited("after the limit was removed", false)
		nodetest.Must(second.API().Fleet.ChangeDevice(ctx, d.Name, api.DeviceChange{Details: api.Details{UploadLimit: new("100k")}}))
		wantLimited("with its own limit", true)
	})
}
