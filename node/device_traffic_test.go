package node_test

import (
	"math"
	"testing"
	"time"

	"gatemesh/node/api"
)

func TestDeviceTraffic(t *testing.T) {
	t.Parallel()
	withFleet(t, "rate, last seen, totals and the busiest device", 2, 2, func(f *fleet) {
		ctx, busy := f.t.Context(), f.devices[1]
		owner, other := f.gateways[0], f.gateways[1]
		if busy.At(f.t, other) == other {
			owner, other = other, owner
		}
		time.Sleep(30 * time.Second)
		before, began := busy.Peer(f.t), time.Now()
		for range 100 {
			f.repliesWithin(time.Second, busy)
			time.Sleep(50 * time.Millisecond)
		}
		rate := float64(busy.Peer(f.t).TxBytes-before.TxBytes) / time.Since(began).Seconds()
		list, _, err := other.SearchDevices(ctx, api.DeviceQuery{Page: api.Page{Sort: "-rate"}})
		if f.ok(err); list[0].Name != busy.Name || math.Abs(float64(list[0].Rate.Rx)/rate-1) > 0.05 || time.Since(*list[0].LastSeen) > 2*time.Second {
			f.t.Errorf("first by rate: %s with %+v, want %.0f; seen at %v", list[0].Name, list[0].Rate, rate, list[0].LastSeen)
		}

		owner.Stop()
		time.Sleep(10 * time.Second)
		f.repliesWithin(time.Second, busy)
		client, shown := busy.Peer(f.t), succeeds(other.ShowDevice(ctx, busy.Name))
		if math.Abs(float64(shown.RxBytes+shown.TxBytes)/float64(client.RxBytes+client.TxBytes)-1) > 0.02 || float64(shown.Rate.Rx) > rate/10 {
			f.t.Errorf("after a move: %d and %d bytes at %+v; the client has %+v", shown.RxBytes, shown.TxBytes, shown.Rate, client)
		}

		succeeds(other.RekeyDevice(ctx, busy.Name, api.NewKey{PublicKey: newPublicKey()}))
		time.Sleep(5 * time.Second)
		rekeyed, top := succeeds(other.ShowDevice(ctx, busy.Name)), succeeds(other.History(ctx, api.HistoryQuery{Top: 5})).Busiest
		if len(top) != 2 || top[0].Name != busy.Name || top[0].Rx != rekeyed.RxBytes || rekeyed.RxBytes < shown.RxBytes*99/100 {
			f.t.Errorf("with a new key: %d bytes; busiest %+v", rekeyed.RxBytes, top)
		}
		f.wantRefusal(errorOf(other.History(ctx, api.HistoryQuery{Top: 101})), "101 busiest")
	})
}
