package host

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
)

func prefixes(s string) (all []netip.Prefix) {
	for f := range strings.FieldsSeq(s) {
		all = append(all, netip.MustParsePrefix(f))
	}
	return all
}

func addresses(s string) (all []netip.Addr) {
	for f := range strings.FieldsSeq(s) {
		all = append(all, netip.MustParseAddr(f))
	}
	return all
}

func testNetwork() network {
	router := netip.MustParseAddr("192.168.1.1")
	route := func(to, link string, via netip.Addr) hostRoute {
		return hostRoute{to: netip.MustParsePrefix(to), via: via, link: link}
	}
	address := func(p string) hostAddress { return hostAddress{Prefix: netip.MustParsePrefix(p)} }
	own := map[string][]hostAddress{"wan": {address("192.168.1.2/24"), address("2001:db8::2/64")}, "other": {address("10.9.9.9/1")}}
	return network{addresses: own, routes: []hostRoute{
		route("10.9.0.0/16", "wan", netip.Addr{}), // not attached: the address is that of another link
		route("2001:db8:7::/48", "wan", netip.Addr{}),
		route("0.0.0.0/0", "wan", router),
		route("192.168.1.0/24", "wan", netip.Addr{}),
		route("0.0.0.0/1", "other", netip.Addr{}),
		route("172.16.0.0/12", "wan", router),
		route("2001:db8::/64", "wan", netip.Addr{}),
	}}
}

func TestNormalize(t *testing.T) {
	both := prefixes("100.64.0.2/10 fd00::2/64 100.64.0.2/32")
	for want, s := range map[string]Settings{
		"[100.64.0.2/32 fd00::2/128] [10.0.0.0/8] [] [] [] 1420": {Addresses: both, Routes: prefixes("10.1.2.3/8 10.0.0.0/8")},
		"[100.64.0.2/32] [] [] [] [] 1279":                       {Addresses: both, MTU: 1279},
		"[a.example ~b.example. ~.]} <nil>":                      {Domains: []string{"a.example", "~b.example.", "~."}},
		"invalid MTU":                                            {MTU: 575},
		"invalid address or route":                               {Routes: []netip.Prefix{{}}},
		"invalid name server":                                    {DNS: addresses("fe80::1%eth0")},
		"invalid search domain":                                  {Domains: []string{"a\nb"}},
	} {
		if got := fmt.Sprint(s.Normalize()); !strings.Contains(got, want) {
			t.Errorf("Normalize of %+v = %s, want %q in it", s, got, want)
		}
	}
}

func TestResolverTriesNextServer(t *testing.T) {
	var asked []string
	resolver := NewResolver(func() []netip.Addr { return addresses("192.0.2.1 192.0.2.2") },
		func(_ context.Context, _ string, to netip.AddrPort) (net.Conn, error) {
			asked = append(asked, to.String())
			conn, err := net.Dial("udp", "127.0.0.1:9")
			if err != nil {
				return nil, err
			}
			return conn, conn.Close() // so that reading fails
		})
	for _, read := range []bool{false, true, true, false} {
		conn, err := resolver.Dial(t.Context(), "udp", "127.0.0.53:53")
		if _, ok := conn.(net.PacketConn); !ok {
			t.Fatalf("Dial = %T, %v; want a net.PacketConn", conn, err)
		}
		if read {
			if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, net.ErrClosed) {
				t.Fatal(err)
			}
		}
	}
	if got, want := strings.Join(asked, " "), "192.0.2.1:53 192.0.2.1:53 192.0.2.2:53 192.0.2.1:53"; got != want {
		t.Errorf("the resolver has dialed %s, want %s: the next server after each failed read", got, want)
	}
}
