package history

import (
	"encoding/binary"
	"flag"
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

var benchDevices = flag.Int("devices", 300, "of BenchmarkNinetyDays")

// BenchmarkNinetyDays fills the history of three gateways with devices that are always connected and have random traffic in
// every step. Each day one gateway dies at noon, and the others take its devices.
func BenchmarkNinetyDays(b *testing.B) {
	g := gateways(b, 1)[0]
	g.open()
	b.Cleanup(func() { _ = g.Close() })
	keys := make([]model.Key, *benchDevices)
	for i := range keys {
		binary.BigEndian.PutUint64(keys[i][:], rand.Uint64())
	}
	keep := g.retention()
	for d := keep.first; d <= dayOf(time.Now()); d++ {
		dead := int(d) % 3
		noon := d.start().Add(12 * time.Hour).UnixMilli()
		records := map[gateway.ID][]record{}
		add := func(n int, s series, from, to int, events ...Event) {
			r := row{First: from, Events: events, Points: make([]byte, 0, (to-from)*pointSize)}
			for range 2 * (to - from) {
				r.Points = binary.BigEndian.AppendUint16(r.Points, uint16(amountOf(rand.Uint64N(1e9))))
			}
			if begin := d.start().UnixMilli(); s > connectedSeries {
				r.Line = make([]byte, (to-from)*lineSize)
				r.Sessions = []storedSession{{
					From: begin + int64(from)*300_000, Until: begin + int64(to)*300_000,
					Endpoint: netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, byte(s)}), uint16(s>>8)),
				}}
			}
			node := gateway.ID{byte(n + 1)}
			records[node] = append(records[node], record{Day: d, Series: s, Row: r})
		}
		for i := range 3 {
			add(i, gatewaySeries, 0, fineIntervals, Event{Time: noon, Kind: api.MoveFailover, Gateway: gateway.ID{byte(dead + 1)}, Devices: 1})
			add(i, connectedSeries, 0, fineIntervals)
		}
		for i, k := range keys {
			if i%3 != dead {
				add(i%3, seriesOf(k), 0, fineIntervals)
			} else {
				add(dead, seriesOf(k), 0, fineIntervals/2)
				add((dead+1+i%2)%3, seriesOf(k), fineIntervals/2, fineIntervals)
			}
		}
		for node, some := range records {
			g.archive.add(node, some)
		}
		if err := g.archive.compact(keep); err != nil {
			b.Fatal(err)
		}
	}
	for _, c := range []struct {
		name   string
		device bool
		span   time.Duration
	}{{"device/1d", true, dayLength}, {"device/90d", true, 90 * dayLength}, {"cluster/90d", false, 90 * dayLength}} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				q := Query{Since: time.Now().Add(-c.span), Until: time.Now(), Step: FineInterval}
				if c.device {
					q.Device = &keys[rand.IntN(len(keys))]
				}
				if a, err := g.Read(q); err != nil || a.Traffic[1].Rx == 0 {
					b.Fatalf("the query has found no traffic; its error: %v", err)
				}
			}
			b.ReportMetric(float64(g.Size())/1e6, "MB-on-disk")
		})
	}
	for name, some := range map[string][]model.Key{"totals/page": keys[:min(50, len(keys))], "totals/all": keys} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				g.Totals(b.Context(), some, time.Now().Add(-dayLength))
			}
		})
	}
	for name, span := range map[string]time.Duration{"busiest/1d": dayLength, "busiest/90d": 90 * dayLength} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				if top, err := g.Busiest(b.Context(), Query{Since: time.Now().Add(-span), Until: time.Now()}, keys, 10); err != nil || len(top) == 0 {
					b.Fatalf("the query has found no traffic; its error: %v", err)
				}
			}
		})
	}
	b.Run("fold", func(b *testing.B) { // of a whole day of one gateway
		for b.Loop() {
			g.archive.add(gateway.ID{1}, []record{{Day: dayOf(time.Now()), Row: pointRow(0, 1, 1)}})
			if err := g.archive.compact(keep); err != nil {
				b.Fatal(err)
			}
		}
	})
}
