package doctor

import (
	"net/netip"
	"testing"
)

func TestHiddenOnLoopback(t *testing.T) {
	loopback, neighbour := netip.MustParseAddrPort("127.0.0.1:7941"), netip.MustParseAddrPort("127.0.0.1:7942")
	lan := netip.MustParseAddrPort("192.0.2.1:7946")
	for _, c := range []struct {
		own   netip.AddrPort
		peers []netip.AddrPort
		want  bool
	}{
		{loopback, []netip.AddrPort{neighbour}, false},
		{loopback, []netip.AddrPort{loopback}, true},
		{loopback, []netip.AddrPort{neighbour, lan}, true},
		{lan, []netip.AddrPort{lan}, false},
	} {
		if got := hiddenOnLoopback(c.own, c.peers); got != c.want {
			t.Errorf("hiddenOnLoopback(%v, %v) = %v, want %v", c.own, c.peers, got, c.want)
		}
	}
}
