package vpn

import (
	"net/netip"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/prefixmap"
	"gatemesh/internal/testenv/seeded"
)

func TestPrefixTableIsATrie(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		var table prefixTable[int]
		model := new(prefixmap.Map[*int])
		addr := rapid.Custom(func(t *rapid.T) netip.Addr {
			a := netip.AddrFrom4([4]byte{10, 0, 0, rapid.ByteMax(63).Draw(t, "host")})
			if rapid.Bool().Draw(t, "IPv6") {
				return netip.AddrFrom16([16]byte{0: 0xfd, 15: a.As4()[3]})
			}
			return a
		})
		for range rapid.IntRange(1, 300).Draw(t, "changes") {
			a := addr.Draw(t, "address")
			hostBits := rapid.SampledFrom([]int{0, 0, 0, 1, 4}).Draw(t, "host bits")
			p := netip.PrefixFrom(a, a.BitLen()-hostBits).Masked()
			v := new(int)
			model = model.With(p, v)
			if rapid.IntRange(0, 2).Draw(t, "removal") == 0 {
				model = model.Without(p)
				v = nil
			}
			table.set(p, v)
			if got := table.get(p); got != v {
				t.Fatalf("get(%v) = %p, want %p", p, got, v)
			}
			a = addr.Draw(t, "asked")
			want, _ := model.Lookup(a)
			if got := table.lookup(a); got != want {
				t.Fatalf("lookup(%v) = %p, want %p", a, got, want)
			}
		}
	})
}

// TestPrefixTableUnderChange reads addresses that stay, while the table grows and shrinks around them.
func TestPrefixTableUnderChange(t *testing.T) {
	for name, nth := range map[string]func(int) netip.Addr{
		"in a row":  func(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}) },
		"routers":   func(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 1}) },
		"IPv6 nets": func(i int) netip.Addr { return netip.AddrFrom16([16]byte{0: 0xfd, 6: byte(i >> 8), 7: byte(i), 15: 1}) },
	} {
		var table prefixTable[int]
		set := func(from, to int, v *int) {
			for i := from; i < to; i++ {
				table.set(netip.PrefixFrom(nth(i), nth(i).BitLen()), v)
			}
		}
		set(0, 10, new(int))
		var reader sync.WaitGroup
		reader.Go(func() {
			for i := range 200_000 {
				if table.lookup(nth(i%10)) == nil {
					t.Errorf("%s: lookup(%v) = nil while other addresses change", name, nth(i%10))
					return
				}
			}
		})
		set(10, 10_000, new(int))
		used := 0
		buckets := *table.buckets.Load()
		for i := range buckets {
			if buckets[i].Load() != nil {
				used++
			}
		}
		set(0, 10, new(int))
		set(10, 10_000, nil)
		reader.Wait()
		if used < 5000 {
			t.Errorf("%s: 10,000 addresses were in %d buckets, want at least 5,000", name, used)
		}
		if left := len(*table.buckets.Load()); left > 128 {
			t.Errorf("%s: %d buckets are left for ten addresses, want at most 128", name, left)
		}
	}
}
