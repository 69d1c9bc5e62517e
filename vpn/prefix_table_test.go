package vpn

import (
	"net/netip"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/prefixmap"
)

func TestPrefixTableIsATrie(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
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
			p, v := netip.PrefixFrom(a, a.BitLen()-rapid.SampledFrom([]int{0, 0, 0, 1, 4}).Draw(t, "host bits")).Masked(), new(int)
			if model = model.With(p, v); rapid.IntRange(0, 2).Draw(t, "removal") == 0 {
				model = model.Without(p)
				v = nil
			}
			table.set(p, v)
			a = addr.Draw(t, "asked")
			if want, _ := model.Lookup(a); table.lookup(a) != want || table.get(p) != v {
				t.Fatalf("wrong value for %v or %v", a, p)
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
					t.Errorf("%s: an address is missing", name)
					return
				}
			}
		})
		set(10, 10_000, new(int))
		used, buckets := 0, *table.buckets.Load()
		for i := range buckets {
			if buckets[i].Load() != nil {
				used++
			}
		}
		set(0, 10, new(int))
		set(10, 10_000, nil)
		reader.Wait()
		if left := len(*table.buckets.Load()); used < 5000 || left > 128 {
			t.Errorf("%s: 10,000 addresses were in %d buckets, and %d are left for ten", name, used, left)
		}
	}
}
