package netstack

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/vpntest"
)

func TestUserspaceCachesRoutes(t *testing.T) {
	routed, lookups := netip.MustParseAddr("2001:db8::1"), 0
	u, err := New(Config{Routed: func(dst netip.Addr) bool { lookups++; return dst == routed }})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	refuses := func(dst netip.Addr) bool { return u.Refuses(vpntest.EchoRequest(device6, dst, 1, 1, nil)) }
	synctest.Test(t, func(t *testing.T) { // the goroutines of the stack would stop the fake clock
		for second := range 2 {
			for range 10 {
				if refuses(routed) || !refuses(routed.Next()) {
					t.Fatalf("wrong answer in second %d", second)
				}
			}
			if want := 2 * (second + 1); lookups != want {
				t.Fatalf("%d lookups, want %d", lookups, want)
			}
			routed = routed.Next()
			time.Sleep(time.Second)
		}
	})
}
