package host

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
)

func TestUplinksOfNetwork(t *testing.T) {
	route := func(to, via, link string, metric int) hostRoute {
		router, _ := netip.ParseAddr(via)
		return hostRoute{to: netip.MustParsePrefix(to), via: router, link: link, metric: metric}
	}
	wired, wireless := route("0.0.0.0/0", "192.168.1.1", "eth0", 100), route("0.0.0.0/0", "192.168.2.1", "wlan0", 600)
	wiredIPv6, wirelessIPv6 := route("::/0", "fe80::1", "eth0", 100), route("::/0", "fe80::2", "wlan0", 600)
	for name, c := range map[string]struct {
		routes []hostRoute
		want   string // for each uplink: its name, its routers, and whether it needs NAT64
	}{
		"no network":         {nil, "[]"},
		"one interface":      {[]hostRoute{wired, wiredIPv6}, "[192.168.1.1 fe80::1%eth0]"},
		"two interfaces":     {[]hostRoute{wireless, wired}, "[192.168.1.1], wlan0[192.168.2.1]"},
		"equal metrics":      {[]hostRoute{wired, route("0.0.0.0/0", "192.168.2.1", "wlan0", 100)}, "[192.168.1.1 192.168.2.1], eth0[192.168.1.1], wlan0[192.168.2.1]"},
		"IPv6 only":          {[]hostRoute{wiredIPv6}, "[fe80::1%eth0] NAT64"},
		"DHCP has failed":    {[]hostRoute{wiredIPv6, route("0.0.0.0/0", "", "eth0", 0)}, "[fe80::1%eth0] NAT64"},
		"second is IPv6":     {[]hostRoute{wired, wirelessIPv6}, "[192.168.1.1 fe80::2%wlan0], wlan0[fe80::2%wlan0] NAT64"},
		"no default route":   {[]hostRoute{wired, route("10.0.0.0/8", "192.168.2.1", "wlan0", 0)}, "[192.168.1.1]"},
		"attached IPv4 peer": {[]hostRoute{wiredIPv6, route("192.0.2.0/24", "", "eth0", 0)}, "[fe80::1%eth0]"},
	} {
		n := newNetwork()
		n.routes = c.routes
		n.links = map[int]string{2: "eth0", 3: "wlan0"}
		n.addresses["eth0"] = []hostAddress{{Prefix: netip.MustParsePrefix("169.254.7.7/16")}}
		var got []string
		for _, u := range n.uplinks() {
			text := fmt.Sprint(n.links[u.Index], u.NameServers)
			if u.NeedsNAT64(netip.MustParseAddr("192.0.2.1")) {
				text += " NAT64"
			}
			got = append(got, text)
		}
		if got := strings.Join(got, ", "); got != c.want {
			t.Errorf("%s: uplinks() = %s, want %s", name, got, c.want)
		}
	}
}

func TestForwarders(t *testing.T) {
	const content = `nameserver 127.0.0.1
nameserver 192.0.2.1
# nameserver 192.0.2.9
server=192.0.2.2 # the provider
server=/corp.example/192.0.2.9
server=192.0.2.9#5353
	forward-addr: 2001:db8::3
	forward-addr: 192.0.2.9@853
nameserver fe80::1%eth0
`
	if got, want := fmt.Sprint(forwarders(content)), "[192.0.2.1 192.0.2.2 2001:db8::3 fe80::1%eth0]"; got != want {
		t.Errorf("forwarders = %s, want %s", got, want)
	}
}
