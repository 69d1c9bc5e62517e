package mesh

import (
	"net"
	"net/netip"
	"strings"
	"testing"
)

func TestAddrRank(t *testing.T) {
	up := net.FlagUp | net.FlagBroadcast | net.FlagMulticast
	// best first
	for i, c := range []struct {
		name  string
		flags net.Flags
		addr  string
	}{
		{"eth0", up, "10.0.0.5"},
		{"br0", up, "fd00::5"}, // a bridge with a physical interface
		{"eth0", up, "169.254.7.7"},
		{"eth0", up, "fe80::1"},
		{"wg0", up, "10.8.0.1"},
		{"tap0", up, "fd01::1"},
		{"tap0", up, "169.254.1.1"},
		{"lo0", net.FlagUp | net.FlagLoopback, "fe80::1"},
		{"lo", net.FlagUp | net.FlagLoopback, "127.0.0.1"},
		{"lo", net.FlagUp | net.FlagLoopback, "::1"},
		{"eth0", up, "ff02::1"},
	} {
		if got := addrRank(c.name, c.flags, netip.MustParseAddr(c.addr)); got != [...]int{12, 11, 10, 9, 6, 5, 0, 0, 0, 0, 0}[i] {
			t.Errorf("%s %s: %d", c.name, c.addr, got)
		}
	}
	if addrRank("ppp0", up|net.FlagPointToPoint, netip.MustParseAddr("10.8.0.2")) >= addrRank("eth1", up,
		netip.MustParseAddr("10.0.0.5")) {
		t.Error("a tunnel is as good as a card")
	}
}

func TestInnerInterface(t *testing.T) {
	for name, want := range map[string]bool{
		"docker0": true, "br-1f2e3d4c5b6a": true, "virbr0": true, "gatemesh0": true,
		"eth0": false, "br0": false, "br-lan": false, "wg0": false,
	} {
		if innerInterface.MatchString(name) != want {
			t.Errorf("%s: want %v", name, want)
		}
	}
}

func TestChooseAddr(t *testing.T) {
	for _, c := range []struct{ why, current, host, toMembers, want string }{
		{"no network", "127.0.0.1", "", "127.0.0.1", "127.0.0.1"},
		{"members stored at loopback", "127.0.0.1", "10.0.0.5/24", "127.0.0.1", "10.0.0.5"},
		{"members stored at a container bridge", "127.0.0.1", "10.0.0.5/24", "172.17.0.1", "10.0.0.5"},
		{"only link-local", "127.0.0.1", "fe80::1/64", "", "fe80::1"},
		{"the lease comes", "169.254.1.1", "10.0.0.5/24 169.254.1.1/16", "169.254.1.1", "10.0.0.5"},
		{"the lease ends", "10.0.0.5", "fe80::1/64", "", "10.0.0.5"},
		{"another lease", "10.0.0.5", "10.0.0.6/24", "", "10.0.0.6"},
		{"the default route comes", "10.1.0.5", "10.0.0.5/24 10.1.0.5/24", "", "10.0.0.5"},
		{"the tunnel to the members comes", "10.0.0.5", "10.0.0.5/24 10.8.0.5/24", "10.8.0.5", "10.8.0.5"},
		{"it leads to one of the members", "10.1.0.5", "10.0.0.5/24 10.1.0.5/24", "10.0.0.5 10.1.0.5", "10.1.0.5"},
		{"one more in the subnet", "fd00::5", "fd00::6/64 fd00::5/64", "fd00::6", "fd00::5"},
	} {
		var host []netip.Prefix
		for s := range strings.FieldsSeq(c.host) {
			host = append(host, netip.MustParsePrefix(s))
		}
		var toMembers []netip.Addr
		for s := range strings.FieldsSeq(c.toMembers) {
			toMembers = append(toMembers, netip.MustParseAddr(s))
		}
		if got := chooseAddr(netip.MustParseAddr(c.current), host, toMembers); got.String() != c.want {
			t.Errorf("%s: %s, want %s", c.why, got, c.want)
		}
	}
}
