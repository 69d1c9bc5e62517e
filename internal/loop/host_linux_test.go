package loop

import (
	"net"
	"runtime"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

func TestHostChanged(t *testing.T) {
	runtime.LockOSThread() // for good: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		testenv.Missing(t, "this test needs a network namespace: %v", err)
	}
	lo, err := netlink.LinkByName("lo")
	if err != nil {
		t.Fatal(err)
	}
	h := WatchHost()
	defer h.Close()
	if h.Changed() {
		t.Error("changed at once")
	}
	for round, addresses := range []int{1, 200, 1} { // 200 overflow the socket
		for i := range addresses {
			address := &net.IPNet{IP: net.IPv4(10, 0, byte(round), byte(i)), Mask: net.CIDRMask(32, 32)}
			if err := netlink.AddrAdd(lo, &netlink.Addr{IPNet: address}); err != nil {
				t.Fatal(err)
			}
		}
		if first, second := h.Changed(), h.Changed(); !first || second {
			t.Errorf("after %d addresses: %v, then %v", addresses, first, second)
		}
	}
}
