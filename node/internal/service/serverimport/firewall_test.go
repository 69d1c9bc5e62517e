package serverimport

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/vpn/kernel"
)

func testInterface(name, addresses, routes string) kernel.Interface {
	parse := func(text string) (all []netip.Prefix) {
		for s := range strings.FieldsSeq(text) {
			all = append(all, netip.MustParsePrefix(s))
		}
		return all
	}
	return kernel.Interface{Name: name, Addresses: parse(addresses), Routes: parse(routes), WireGuard: strings.HasPrefix(name, "wg")}
}

var (
	testUplink = testInterface("eth0", "192.0.2.1/24 192.0.2.9/24", "0.0.0.0/0 192.0.2.0/24")
	testLAN    = testInterface("eth1", "10.99.0.1/24", "10.99.0.0/24 10.50.0.0/16")
	testTunnel = testInterface("wg0", "10.8.0.1/24", "10.8.0.0/24")
)

func TestImportComparesFirewall(t *testing.T) {
	type (
		rules      = []api.FirewallRule
		interfaces = []kernel.Interface
		server     = api.WireGuardServer
	)
	pool := netip.MustParsePrefix("10.8.0.0/24")
	onUplink, everywhere := rules{{From: pool, Out: "eth0"}}, rules{{From: pool}}
	one, two := ImportHost{Interfaces: interfaces{testUplink}}, ImportHost{Interfaces: interfaces{testUplink, testLAN}}
	running := ImportHost{Interfaces: interfaces{testUplink, testLAN, testTunnel}}
	const routed, added = "eth1 [10.50.0.0/16 10.99.0.0/24]", "forward: adds the routed network eth1"
	const addCommand = "nat: `gatemesh network add eth1 10.50.0.0/16,10.99.0.0/24 --via NAME --routed`"
	const noNATCommand = "`gatemesh gateway set NAME --no-nat 10.8.0.0/24`"
	branch := []api.WireGuardPeer{{Networks: []netip.Prefix{netip.MustParsePrefix("192.168.7.0/24")}}}
	dualStack := []api.WireGuardPeer{{Addresses: []netip.Addr{netip.MustParseAddr("fd08::2")}}}

	for name, c := range map[string]struct {
		server   server
		host     ImportHost
		networks string
		changes  []string // for each change, the rules that it marks, ": ", and a part of its text
	}{
		"one interface":          {server{NATRules: rules{{From: version4.all, Out: "eth0", Transit: true}}, ForwardRules: onUplink}, one, "", nil},
		"one unknown interface":  {server{NATRules: rules{{From: pool, Out: api.UnknownInterface}}}, one, "", nil},
		"NAT everywhere":         {server{NATRules: everywhere}, two, "", nil},
		"NAT on a wildcard":      {server{NATRules: rules{{From: pool, Out: "eth*"}}}, two, "", nil},
		"a rule for each":        {server{NATRules: rules{onUplink[0], {From: version4.all, Out: "eth1"}}}, two, "", nil},
		"container":              {server{NATRules: onUplink, ForwardRules: onUplink, Container: true}, two, "", nil},
		"uplink only":            {server{NATRules: onUplink}, two, routed, []string{added}},
		"uplink only, running":   {server{NATRules: onUplink}, running, routed, []string{added}},
		"all but the LAN":        {server{NATRules: rules{{From: pool, Out: "eth1", Except: true}}}, two, routed, []string{added}},
		"LAN only":               {server{NATRules: rules{{From: pool, Out: "eth1"}}}, two, "", []string{"nat: " + noNATCommand}},
		"host network":           {server{NATRules: onUplink, Container: true}, running, "", []string{addCommand}},
		"a script besides":       {server{NATRules: onUplink, NAT4: true}, two, "", []string{addCommand}},
		"unknown interface":      {server{NATRules: rules{{From: pool, Out: api.UnknownInterface}}}, two, "", []string{addCommand}},
		"cluster with networks":  {server{NATRules: onUplink}, ImportHost{Interfaces: two.Interfaces, HasNetworks: true}, "", []string{addCommand}},
		"userspace":              {server{NATRules: onUplink}, ImportHost{Interfaces: two.Interfaces, Userspace: "x"}, "", []string{"nat: a TUN interface"}},
		"another host":           {server{NATRules: rules{{From: pool, Out: "ens3"}}}, two, "", []string{"nat: name ens3, which"}},
		"host without routes":    {server{NATRules: onUplink}, ImportHost{}, "", []string{"nat: cannot tell"}},
		"no NAT":                 {server{}, one, "", []string{": did not masquerade"}},
		"only a script":          {server{NAT4: true}, one, "", []string{": cannot tell whether"}},
		"branch without NAT":     {server{NATRules: onUplink, Peers: branch}, one, "", []string{": --no-nat 192.168.7.0/24`"}},
		"IPv6 without NAT":       {server{NATRules: onUplink, Peers: dualStack}, one, "", []string{": --no-nat fd08::/64`"}},
		"into the tunnel":        {server{NATRules: everywhere, NATToClients: true}, one, "", []string{": NAT into the tunnel"}},
		"tunnel and uplink":      {server{NATRules: onUplink, NATToClients: true}, two, "", []string{"nat: " + noNATCommand, ": into the tunnel"}},
		"first address":          {server{NATRules: rules{{From: pool, Out: "eth0", Address: "192.0.2.1"}}}, one, "", nil},
		"second address":         {server{NATRules: rules{{From: pool, Out: "eth0", Address: "192.0.2.9"}}}, one, "", []string{": address 192.0.2.9"}},
		"remedy for an address":  {server{NATRules: rules{{From: pool, Address: "192.0.2.9"}}}, one, "", []string{": old address, put the server's SNAT rule"}},
		"the LAN's router":       {server{NATRules: rules{{From: version4.all, Transit: true}}}, two, "", []string{": packets from eth1"}},
		"forwards to the uplink": {server{NATRules: everywhere, ForwardRules: onUplink}, two, "", []string{"forward: from clients to eth1"}},
		"uplink inside the LAN's route": {
			server{NATRules: onUplink},
			ImportHost{Interfaces: interfaces{testUplink, testInterface("eth1", "", "192.0.2.0/23 10.8.0.128/25")}},
			"eth1 [192.0.3.0/24]",
			[]string{added},
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := c.server
			s.Addresses = []netip.Prefix{netip.MustParsePrefix("10.8.0.1/24"), netip.MustParsePrefix("fd08::1/64")}
			s.Peers = append(slices.Clone(s.Peers), api.WireGuardPeer{Addresses: []netip.Addr{netip.MustParseAddr("10.8.0.2")}})
			fit, _ := FitPool(&s, cluster.Pool{}.With(pool), nil)
			networks, changes := compareFirewall(&s, fit, nil, c.host)
			var got string
			for _, n := range networks {
				got += fmt.Sprint(n.Name, " ", n.Prefixes)
			}
			matches := func(change api.ImportChange, want string) bool {
				opens, text, _ := strings.Cut(want, ": ")
				return string(change.Opens) == opens && strings.Contains(change.Text, text)
			}
			if got != c.networks {
				t.Errorf("got the networks %q, want %q", got, c.networks)
			}
			if !slices.EqualFunc(changes, c.changes, matches) {
				t.Errorf("got the changes %q, want %q", changes, c.changes)
			}
		})
	}
}

func TestOldServer(t *testing.T) {
	for name, c := range map[string]struct {
		server api.WireGuardServer
		here   kernel.Interface
		want   OldServer
	}{
		"running":            {api.WireGuardServer{Interface: "copy"}, testTunnel, OldServer{"wg0", 443}},
		"port overridden":    {api.WireGuardServer{FormerPort: 51820}, testTunnel, OldServer{"wg0", 51820}},
		"address guessed":    {api.WireGuardServer{}, testInterface("wg0", "10.8.0.254/24", ""), OldServer{"wg0", 443}},
		"another server":     {api.WireGuardServer{Interface: "wg0"}, testInterface("wg0", "10.9.0.1/24", ""), OldServer{}},
		"another tunnel":     {api.WireGuardServer{Interface: "wg0"}, testInterface("wg1", "10.8.0.7/24", ""), OldServer{}},
		"OpenVPN":            {api.WireGuardServer{}, testInterface("tun0", "10.8.0.1/24", ""), OldServer{}},
		"behind a container": {api.WireGuardServer{Container: true}, testUplink, OldServer{Port: 443}},
	} {
		s := &c.server
		s.Port = 443
		s.Addresses = testTunnel.Addresses
		if got := OldServerOf(s, serverInterface(s, []kernel.Interface{c.here})); got != c.want {
			t.Errorf("%s: OldServerOf = %v, want %v", name, got, c.want)
		}
	}
}
