package session

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core"
)

func addresses(text string) (all []netip.Addr) {
	for s := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParseAddr(s))
	}
	return all
}

// A gateway infers from its public address or name whether devices reach it directly, through a NAT, or only on a LAN.
func TestClassify(t *testing.T) {
	const (
		public   = "vpn.example.org"
		oneToOne = core.TranslatedAddress | core.OneToOneNAT
	)
	own := addresses("10.0.0.1 192.0.2.1 127.0.1.1")
	for _, c := range []struct {
		name       string // the public name, if any
		addrs      string // the public address, or what the name resolves to
		nat        string
		globalHost bool
		want       peers.AddressKind
	}{
		// Addresses of this host.
		{addrs: "192.0.2.1"},
		{addrs: "192.0.2.1", nat: model.NATOneToOne},
		{addrs: "2001:db8::1"},
		{addrs: "127.0.1.1"},
		{addrs: "10.0.0.1", want: core.PrivateAddress},

		// Addresses of another host.
		{addrs: "10.0.0.2", want: core.PrivateAddress | core.TranslatedAddress},
		{addrs: "203.0.113.1", want: core.TranslatedAddress},
		{addrs: "203.0.113.1", nat: model.NATOneToOne, want: oneToOne},
		{addrs: "203.0.113.1", nat: model.NATAbsent, want: core.TranslatedAddress},

		// Virtual addresses.
		{addrs: "10.0.0.100", want: core.PrivateAddress},
		{addrs: "192.0.2.100", want: core.TranslatedAddress},
		{addrs: "192.0.2.100", globalHost: true},

		// Public names, which may resolve differently on this host.
		{name: public, addrs: "203.0.113.1 192.0.2.1"},
		{name: public, addrs: "203.0.113.1", want: core.TranslatedAddress},
		{name: public, addrs: "10.0.0.1", want: core.TranslatedAddress},
		{name: public, addrs: "10.0.0.1", nat: model.NATOneToOne, want: oneToOne},
		{name: public, addrs: "10.0.0.1", nat: model.NATAbsent, want: core.PrivateAddress},
		{name: public, addrs: "127.0.1.1", want: core.TranslatedAddress},
		{name: public, want: core.TranslatedAddress},
		{name: public, addrs: "127.0.1.1", globalHost: true},
		{name: public, addrs: "127.0.1.1", globalHost: true, nat: model.NATAbsent},
		{name: public, addrs: "203.0.113.1", globalHost: true, want: core.TranslatedAddress},

		// Local names.
		{name: "gw1", addrs: "127.0.1.1", want: core.PrivateAddress},
		{name: "gw1.LAN.", addrs: "10.0.0.1", want: core.PrivateAddress},
	} {
		p := publicFacts{
			name:       c.name,
			addrs:      addresses(c.addrs),
			virtual:    addresses("10.0.0.100 192.0.2.100"),
			globalHost: c.globalHost,
			nat:        c.nat,
			isLocal:    func(a netip.Addr) bool { return slices.Contains(own, a) },
		}.classify()
		if p.kind != c.want {
			t.Errorf("classify of name %q, addresses %q, NAT %q, global host %v = %03b, want %03b",
				c.name, c.addrs, c.nat, c.globalHost, p.kind, c.want)
		}
	}
}

func TestIsGlobalHost(t *testing.T) {
	for mesh, want := range map[string]bool{"192.0.2.1": true, "10.0.0.1": false, "2001:db8::1": false} {
		if got := isGlobalHost(netip.MustParseAddr(mesh), func(netip.Addr) bool { return true }); got != want {
			t.Errorf("isGlobalHost(%s) = %v, want %v", mesh, got, want)
		}
	}
}

func TestIsPrivateEndpoint(t *testing.T) {
	for _, tt := range []struct {
		endpoint string
		reported peers.AddressKind
		nat      string
		want     bool
	}{
		{endpoint: "100.64.1.1:1", want: true},
		{endpoint: "[fd00::1]:1", want: true},
		{endpoint: "192.0.2.1:1", reported: core.PrivateAddress},
		{endpoint: "gw.lan:1", reported: core.PrivateAddress, want: true},
		{endpoint: "gw.lan:1"},
		{endpoint: "gw.example.org:1", reported: core.PrivateAddress, nat: model.NATAbsent, want: true},
		{endpoint: "gw.example.org:1", reported: core.PrivateAddress},
	} {
		if got := isPrivateEndpoint(tt.endpoint, tt.reported, tt.nat); got != tt.want {
			t.Errorf("isPrivateEndpoint(%q, %03b, %q) = %t, want %t", tt.endpoint, tt.reported, tt.nat, got, tt.want)
		}
	}
}
