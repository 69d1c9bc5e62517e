package traffic

import (
	"math"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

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
		list, _, err := other.SearchDevices(ctx, api.DeviceQuery{Page: api.Page{Sort: "-rate"}})
		if f.OK(err); list[0].Name != busy.Name || math.Abs(float64(list[0].Rate.Rx)/rate-1) > 0.05 || time.Since(*list[0].LastSeen) > 2*time.Second {
			f.T.Errorf("first by rate: %s with %+v, want %.0f; seen at %v", list[0].Name, list[0].Rate, rate, list[0].LastSeen)
		}

		owner.Stop()
		time.Sleep(10 * time.Second)
		f.RepliesWithin(time.Second, busy)
		client, shown := busy.Peer(f.T), nodetest.Must(other.ShowDevice(ctx, busy.Name))
		if math.Abs(float64(shown.RxBytes+shown.TxBytes)/float64(client.RxBytes+client.TxBytes)-1) > 0.02 || float64(shown.Rate.Rx) > rate/10 {
			f.T.Errorf("after a move: %d and %d bytes at %+v; the client has %+v", shown.RxBytes, shown.TxBytes, shown.Rate, client)
		}

		nodetest.Must(other.RekeyDevice(ctx, busy.Name, api.NewKey{PublicKey: nodetest.NewPublicKey()}))
		time.Sleep(5 * time.Second)
		rekeyed, top := nodetest.Must(other.ShowDevice(ctx, busy.Name)), nodetest.Must(other.History(ctx, api.HistoryQuery{Top: 5})).Busiest
		if len(top) != 2 || top[0].Name != busy.Name || top[0].Rx != rekeyed.RxBytes || rekeyed.RxBytes < shown.RxBytes*99/100 {
			f.T.Errorf("with a new key: %d bytes; busiest %+v", rekeyed.RxBytes, top)
		}
		f.WantRefusal(nodetest.ErrorOf(other.History(ctx, api.HistoryQuery{Top: 101})), "101 busiest")
	})
}
