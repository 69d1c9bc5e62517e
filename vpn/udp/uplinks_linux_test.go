package udp

import (
	"errors"
	"net"
	"net/netip"
	"runtime"
	"testing"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

func TestRepliesStayOutOfAFullTunnel(t *testing.T) {
	testenv.NeedKernel(t)
	runtime.LockOSThread() // for good: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	const uplink = 1 // the loopback interface
	tunnel := &netlink.Tuntap{LinkAttrs: netlink.LinkAttrs{Name: "vpn"}, Mode: netlink.TUNTAP_MODE_TUN, NonPersist: true, Queues: 1}
	err := errors.Join(netlink.LinkSetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: uplink}}), netlink.LinkAdd(tunnel),
		netlink.LinkSetUp(tunnel), netlink.RouteAdd(&netlink.Route{Gw: net.IPv4(127, 0, 0, 2)}))
	if err != nil {
		t.Fatal(err)
	}
	defer tunnel.Fds[0].Close()
	for _, c := range []struct {
		name  string
		dst   string // of the tunnel's route
		table int
		want  int32
	}{
		{"split tunnel", "10.0.0.0/8", unix.RT_TABLE_MAIN, 0},
		{"half of a default route", "128.0.0.0/1", unix.RT_TABLE_MAIN, uplink},
		{"default route in another table", "0.0.0.0/0", 51820, uplink},
	} {
		route := &netlink.Route{Dst: netipx.PrefixIPNet(netip.MustParsePrefix(c.dst)), Table: c.table, LinkIndex: tunnel.Index}
		if err := netlink.RouteAdd(route); err != nil {
			t.Fatal(err)
		}
		var u uplinks
		u.current.Store(readBindings())
		if got := u.interfaceFor(&Endpoint{src: netip.MustParseAddr("127.0.0.1"), iface: uplink}); got != c.want {
			t.Errorf("%s: replies are bound to interface %d, want %d", c.name, got, c.want)
		}
		if err := netlink.RouteDel(route); err != nil {
			t.Fatal(err)
		}
	}
}
