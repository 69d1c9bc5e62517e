package serverimport

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/vpn/kernel"
)

// testLinks is a host with proxy ARP on eth1, and none on eth2.
func testLinks(p netip.Prefix) (kernel.Link, error) {
	for network, link := range map[string]kernel.Link{
		"192.168.7.0/24": {Name: "eth1", ProxyARP: true}, "192.168.8.0/24": {Name: "eth2"}, "2001:db8:7::/64": {Name: "eth1"},
	} {
		if netip.MustParsePrefix(network).Contains(p.Addr()) {
			return link, nil
		}
	}
	return kernel.Link{}, nil
}

func TestRoutedByServer(t *testing.T) {
	var imported []netip.Prefix
	for _, text := range []string{
		"192.168.7.208/28", "192.168.8.208/28", "10.8.0.0/24", "203.0.113.0/28",
		"2001:db8:8::/64", "2001:db8:7::100/120", "fd08::/64", "fec0::/64", "dead:beef::/64",
	} {
		imported = append(imported, netip.MustParsePrefix(text))
	}
	for want, server := range map[string]*api.WireGuardServer{
		"[192.168.7.208/28 2001:db8:8::/64]": {}, "[2001:db8:8::/64]": {NAT4: true}, "[192.168.7.208/28]": {NAT6: true},
		"[]": {NATRules: []api.FirewallRule{{From: version4.all, Out: "eth0"}, {From: version6.all, Out: "eth0"}}},
	} {
		if got := fmt.Sprint(routedByServer(server, imported, testLinks)); got != want {
			t.Errorf("routedByServer(%+v) = %s, want %s", server, got, want)
		}
	}
}

func TestEvaluateNoNAT(t *testing.T) {
	g := model.Gateway{Name: "gw", NoNAT: []netip.Prefix{netip.MustParsePrefix("192.168.0.0/16")}}
	for name, c := range map[string]struct {
		pool   string
		kernel bool
		want   string
	}{
		"LAN with proxy ARP":    {pool: "192.168.7.208/28", kernel: true, want: "[]"},
		"in no LAN":             {pool: "192.168.9.0/24", kernel: true, want: "[]"},
		"LAN without proxy ARP": {pool: "192.168.8.208/28", kernel: true, want: "eth2/proxy_arp"},
		"userspace":             {pool: "192.168.7.208/28", want: "as root"},
	} {
		got := fmt.Sprint(evaluateNoNAT(g, []netip.Prefix{netip.MustParsePrefix(c.pool)}, c.kernel, testLinks))
		if !strings.Contains(got, c.want) {
			t.Errorf("%s: evaluateNoNAT = %s, want %q", name, got, c.want)
		}
	}
}
