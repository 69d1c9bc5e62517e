package traffic

import (
	"slices"
	"strings"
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
		if q := nodetest.Must(other.ShowDevice(ctx, d.Name)).Quality; q.Lost != 0 || q.Packets == 0 || q.RoundTrip != 30 || q.MTU != 1420 || line(other).Lost != 0 {
			f.T.Errorf("after a failover: %+v; in the history %+v", q, line(other))
		}
		if p := nodetest.Must(other.PingDevice(ctx, d.Name)); len(p.RoundTrips) != p.Sent || p.RoundTrips[0] != 30 || p.Largest != 1420 || p.Gateway != owner.Name || p.Finding != "" {
			f.T.Errorf("ping of a good line: %+v", p)
		}

		for range 20 {
			f.Internet.CutOneWay(d.Addr, owner.Addr, true)
			send(1)
			f.Internet.CutOneWay(d.Addr, owner.Addr, false)
			send(4)
		}
		send(200)
		shown := nodetest.Must(other.ShowDevice(ctx, d.Name))
		if shown.Quality.Lost != 20 || !slices.Contains(shown.Problems, api.PacketLoss) || line(other).Lost != 20 || line(other).RoundTrip < 30 {
			f.T.Errorf("with loss: %+v %v; in the history %+v", shown.Quality, shown.Problems, line(other))
		}

		f.Internet.LimitSize(d.Addr, owner.Addr, 1350+32)
		if p := nodetest.Must(owner.PingDevice(ctx, d.Name)); p.Largest != 1340 || !strings.Contains(p.Hint, "--mtu 1340") {
			f.T.Errorf("ping of a narrow line: %+v", p)
		}
	})
}
