package netstack

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/vpntest"
)

func TestUserspaceCachesRoutes(t *testing.T) {
	routed := netip.MustParseAddr("2001:db8::1")
	lookups := 0
	u, err := New(Config{Routed: func(dst netip.Addr) bool { lookups++; return dst == routed }})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	refuses := func(dst netip.Addr) bool { return u.Refuses(vpntest.EchoRequest(device6, dst, 1, 1, nil)) }
	synctest.Test(t, func(t *testing.T) { // the goroutines of the stack would stop the fake clock
		for second := range 2 {
			for range 10 {
				if refuses(routed) {
					t.Fatalf("second %d: Refuses = true for %v, which has a route", second, routed)
				}
				if !refuses(routed.Next()) {
					t.Fatalf("second %d: Refuses = false for %v, which has no route", second, routed.Next())
				}
			}
			if want := 2 * (second + 1); lookups != want {
				t.Fatalf("second %d: Routed was called %d times in all, want %d", second, lookups, want)
			}
			routed = routed.Next()
			time.Sleep(time.Second) // the cache expires
		}
	})
}
