package netmon

import (
	"errors"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

// enterNewNamespace moves the test's goroutine to an empty network namespace.
func enterNewNamespace(t *testing.T) {
	t.Helper()
	testenv.NeedKernel(t)
	runtime.LockOSThread() // never unlocked: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
}

func TestChanged(t *testing.T) {
	enterNewNamespace(t)
	lo, err := netlink.LinkByName("lo")
	if err != nil {
		t.Fatal(err)
	}
	h := Poll()
	defer h.Close()
	if h.Changed() {
		t.Error("Changed() = true before any change")
	}
	for round, addresses := range []int{1, 250, 1} { // 250 overflow the socket
		for i := range addresses {
			address := &net.IPNet{IP: net.IPv4(10, 0, byte(round), byte(i)), Mask: net.CIDRMask(32, 32)}
			if err := netlink.AddrAdd(lo, &netlink.Addr{IPNet: address}); err != nil {
				t.Fatal(err)
			}
		}
		if !h.Changed() {
			t.Errorf("Changed() = false after %d new addresses", addresses)
		}
		if h.Changed() {
			t.Errorf("Changed() reports %d new addresses twice", addresses)
		}
	}
}

func TestListen(t *testing.T) {
	enterNewNamespace(t)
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
		got = append(slices.Compact(got), e)
		if !e.Up {
			m.Close()
		}
	})
	if want := []Event{{Link: 1, Up: true}, {Link: 1}}; !slices.Equal(got, want) {
		t.Errorf("Listen reports %v, want %v", got, want)
	}
}

// A remote route does not count as a change, and its event names the destination and the table.
func TestRemoteRoutes(t *testing.T) {
	enterNewNamespace(t)
	lo := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: 1}}
	if err := netlink.LinkSetUp(lo); err != nil {
		t.Fatal(err)
	}
	m := Poll()
	defer m.Close()
	router := net.IPv4(127, 0, 0, 2)
	hops := slices.Repeat([]*netlink.NexthopInfo{{LinkIndex: 1, Gw: router}}, 40) // longer than messageStart
	for _, c := range []struct {
		dst    string
		route  netlink.Route
		remote bool
	}{
		{"10.1.0.0/16", netlink.Route{LinkIndex: 1}, false},
		{"0.0.0.0/0", netlink.Route{Gw: router}, false},
		{"128.0.0.0/1", netlink.Route{Gw: router}, false},
		{"10.2.0.0/16", netlink.Route{Gw: router, Table: 70000}, true},
		{"10.3.0.0/16", netlink.Route{MultiPath: hops}, true},
		{"2001:db8::/32", netlink.Route{Type: unix.RTN_BLACKHOLE}, true},
	} {
		_, c.route.Dst, _ = net.ParseCIDR(c.dst)
		if err := netlink.RouteAdd(&c.route); err != nil {
			t.Fatalf("add the route to %s: %v", c.dst, err)
		}
		if changed := m.Changed(); changed == c.remote {
			t.Errorf("after a new route to %s, Changed() = %t, want %t", c.dst, changed, !c.remote)
		}
		if err := netlink.RouteDel(&c.route); err != nil {
			t.Fatalf("delete the route to %s: %v", c.dst, err)
		}
		message := make([]byte, messageStart)
		n, err := m.socket.Read(message)
		var want Event
		if c.remote {
			want = Event{Remote: netip.MustParsePrefix(c.dst), Table: max(c.route.Table, unix.RT_TABLE_MAIN)}
		}
		if got, _ := decode(message[:n]); got != want || err != nil {
			t.Errorf("the removal of the route to %s gives the event %+v, %v, want %+v", c.dst, got, err, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(append([]byte{4: unix.RTM_NEWROUTE, 16: unix.AF_INET, 24, 28: 8, 30: unix.RTA_DST}, 0, 10, 0, 0, 0))
	f.Fuzz(func(_ *testing.T, message []byte) { decode(message) })
}
