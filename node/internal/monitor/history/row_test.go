package history

import (
	"bytes"
	"math"
	"net/netip"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn"
)

// An amount stores a number of bytes in 16 bits. Amounts are ordered, precise to one part in 2048, and have a ceiling.
func TestAmounts(t *testing.T) {
	for a := range maxAmount {
		if got := amountOf(a.value()); got != a {
			t.Fatalf("amountOf(%d) = %d, want %d", a.value(), got, a)
		}
		if next := (a + 1).value(); a.value() >= next {
			t.Fatalf("amount %d has the value %d, want less than the next amount's %d", a, a.value(), next)
		}
	}
	seeded.Check(t, func(t *rapid.T) {
		n := rapid.Uint64Max(1e15).Draw(t, "n")
		if got := amountOf(n).value(); math.Abs(float64(got)-float64(n)) > float64(n)/2048 {
			t.Fatalf("amountOf(%d) has the value %d, want an error of at most one part in 2048", n, got)
		}
	})
	if got := amountOf(math.MaxUint64); got != maxAmount {
		t.Errorf("amountOf(MaxUint64) = %d, want %d", got, maxAmount)
	}
	if got, want := amount(math.MaxUint16).value(), maxAmount.value(); got != want {
		t.Errorf("an amount above the ceiling has the value %d, want %d", got, want)
	}
}

var anyRow = rapid.Custom(func(t *rapid.T) (r row) {
	small := rapid.Int64Range(0, 3)
	for range rapid.IntRange(0, 5).Draw(t, "parts") {
		r = r.merge(rapid.SampledFrom([]row{
			pointRow(rapid.IntRange(0, fineIntervals-1).Draw(t, "step")%rapid.SampledFrom([]int{2, fineIntervals}).Draw(t, "within"),
				rapid.Uint64().Draw(t, "rx"), rapid.Uint64().Draw(t, "tx")),
			rowOf(int(small.Draw(t, "interval")), total{rx: 1, quality: vpn.Quality{Expected: rapid.Uint64().Draw(t, "expected"), Lost: uint64(small.Draw(t, "lost"))}}),
			{Sessions: []storedSession{{
				MTU: uint16(small.Draw(t, "mtu")), Proxied: rapid.Bool().Draw(t, "proxied"),
				From: small.Draw(t, "from"), Until: small.Draw(t, "until"),
				Endpoint: netip.AddrPortFrom(netip.IPv6Loopback(), uint16(small.Draw(t, "port"))),
			}}},
			{Events: []Event{{Time: small.Draw(t, "time"), Version: uint64(small.Draw(t, "version")), Devices: int(small.Draw(t, "devices"))}}},
		}).Draw(t, "part"))
	}
	return r
})

// Equal rows must be equal bytes: else gateways would fetch each other's day files for ever.
func TestRowsAreACRDT(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		a, b, c := anyRow.Draw(t, "a"), anyRow.Draw(t, "b"), anyRow.Draw(t, "c")
		before := encode(a)
		for law, sides := range map[string][2]row{
			"commutative": {a.merge(b), b.merge(a)},
			"associative": {a.merge(b).merge(c), a.merge(b.merge(c))},
			"idempotent":  {a.merge(a), a},
			"a late part adds nothing to an hour that has it": {a.merge(b).coarse().merge(a.coarse()), a.merge(b).coarse().merge(row{})},
		} {
			if !bytes.Equal(encode(sides[0]), encode(sides[1])) {
				t.Fatalf("merge breaks the law %q: the two sides are %+v", law, sides)
			}
		}
		if !bytes.Equal(before, encode(a)) {
			t.Fatal("merge changed a row")
		}
	})
}

func FuzzRecords(f *testing.F) {
	r := rowOf(287, total{1, 1 << 40, vpn.Quality{Expected: 9, Lost: 1, RoundTrip: 1e6}}).merge(row{Sessions: []storedSession{{From: 1, Until: 2}}, Events: []Event{{Kind: "failover", Devices: 1}}})
	f.Add(encode(record{Day: 20_000, Row: r}))
	f.Add(encode(record{Row: row{First: math.MaxInt, Points: make([]byte, 8)}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		records, _ := decodeRecords(b)
		var merged row
		for _, r := range records {
			merged = merged.merge(r.Row)
		}
		if err := merged.check(fineIntervals); err != nil {
			t.Errorf("records merge to the invalid row %+v: %v", merged, err)
		}
		if err := merged.coarse().check(coarseIntervals); err != nil {
			t.Errorf("the coarse form of the row %+v is invalid: %v", merged, err)
		}
		rows := []dayRow{{dayFileID{Gateway: gateway.ID{1}}, fineIntervals, merged}}
		sumIntervals(Query{Since: time.Unix(0, 0), Until: time.Unix(86400, 0), Step: 6 * CoarseInterval}, rows, nil)
		events := joinEvents(rows)
		concerning(events, joinSessions(rows, events))
	})
}

func FuzzDayFile(f *testing.F) {
	var seed bytes.Buffer
	_, _ = writeDayFile(&seed, fineIntervals, source{fineIntervals, []series{0, 7}, func(series) (row, error) { return pointRow(3, 4, 5), nil }})
	f.Add(seed.Bytes())
	f.Fuzz(func(t *testing.T, data []byte) {
		b, err := openDayFile(bytes.NewReader(data), int64(len(data)))
		if err != nil {
			return
		}
		_, _ = b.row(7)
		src, err := b.source()
		var out bytes.Buffer
		if err == nil {
			_, err = writeDayFile(&out, coarseIntervals, src)
		}
		if err != nil {
			return
		}
		if b, err = openDayFile(bytes.NewReader(out.Bytes()), int64(out.Len())); err == nil {
			_, err = b.source()
		}
		if err != nil {
			t.Errorf("a merged day file cannot be read: %v", err)
		}
	})
}
