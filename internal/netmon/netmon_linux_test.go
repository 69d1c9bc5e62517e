package netmon

import (
	"errors"
	"net"
	"runtime"
	"slices"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

func TestChanged(t *testing.T) {
	runtime.LockOSThread() // for good: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		testenv.Missing(t, "this test needs a network namespace: %v", err)
	}
	lo, err := netlink.LinkByName("lo")
	if err != nil {
		t.Fatal(err)
	}
	h := Poll()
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

func TestListen(t *testing.T) {
	testenv.NeedKernel(t)
	runtime.LockOSThread() // for good: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	m, err := Subscribe(Links)
	if err != nil {
		t.Fatal(err)
	}
	lo := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: 1}}
	if err := errors.Join(netlink.LinkSetUp(lo), netlink.LinkSetDown(lo)); err != nil {
		t.Fatal(err)
	}
	var got []Event
	m.Listen(func(e Event) {
		if got = append(slices.Compact(got), e); !e.Up {
			m.Close()
		}
	})
	if want := []Event{{Link: 1, Up: true}, {Link: 1}}; !slices.Equal(got, want) {
		t.Errorf("events %v, want %v", got, want)
	}
}
