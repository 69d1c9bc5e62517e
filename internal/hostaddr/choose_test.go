package hostaddr

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"
	"testing"
)

// parseHost reads addresses such as "10.0.0.5/24,eth1 2001:db8::7/64,temporary". The default interface is eth0.
func parseHost(text string) (all []Address) {
	for field := range strings.FieldsSeq(text) {
		words := strings.Split(field, ",")
		a := Address{Prefix: netip.MustParsePrefix(words[0]), Link: "eth0"}
		for _, word := range words[1:] {
			switch word {
			case "temporary":
				a.Temporary = true
			case "deprecated":
				a.Deprecated = true
			default:
				a.Link = word
				a.Tunnel = isTunnel(word, 0)
			}
		}
		all = append(all, a)
	}
	return all
}

func parseAddrs(text string) (all []netip.Addr) {
	for field := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParseAddr(field))
	}
	return all
}

// parseAddr returns the zero Addr for "".
func parseAddr(text string) netip.Addr {
	a, _ := netip.ParseAddr(text)
	return a
}

// A moment is a state of the host, and the choice that is wanted then.
type moment struct {
	host, routes, members, joined string // as in Facts
	fixed                         string // the value of --mesh
	restart                       bool   // the gateway starts again, and keeps only its history

	public  string
	mesh    string // "": like public
	outside string
}

func TestChoose(t *testing.T) {
	const (
		wan     = "192.0.2.1"
		lan     = "10.0.0.1"
		twoNets = "192.0.2.1/24 10.0.0.1/24,eth1"
	)
	private := moment{host: twoNets, routes: wan, members: wan, joined: lan, public: wan, mesh: lan, outside: wan}
	alone := moment{host: "192.0.2.1/24", routes: wan, public: wan}
	for name, story := range map[string][]moment{
		"no network":                           {{members: "127.0.0.1"}},
		"members stored at loopback":           {{host: "10.0.0.1/24", members: "127.0.0.1", public: lan}},
		"members stored at a container bridge": {{host: "10.0.0.1/24", members: "172.17.0.1", public: lan}},
		"the lease comes, ends and changes": {
			{host: "fe80::1/64", public: "fe80::1"},
			{host: "169.254.1.1/16 fe80::1/64", members: "169.254.1.1", public: "169.254.1.1"},
			{host: "10.0.0.1/24 169.254.1.1/16", members: "169.254.1.1", public: lan},
			{host: "fe80::1/64", public: lan},
			{host: "10.0.0.6/24", public: "10.0.0.6"},
		},
		"the default route comes and goes": {
			{host: "10.0.0.1/24,eth1", public: lan},
			{host: "10.0.0.1/24,eth1 192.0.2.1/24", routes: wan, public: wan},
			{host: "10.0.0.1/24,eth1 192.0.2.1/24", public: wan},
		},
		"the default route moves": {
			{host: "192.0.2.1/24 198.51.100.1/24,eth1", routes: wan, members: wan, public: wan},
			{host: "192.0.2.1/24 198.51.100.1/24,eth1", routes: "198.51.100.1", members: "198.51.100.1", public: "198.51.100.1"},
		},
		"an uplink without a subnet comes": {
			{host: "10.0.0.1/24,eth1", public: lan},
			{host: "10.0.0.1/24,eth1 100.70.0.1/32,ppp0", routes: "100.70.0.1", public: "100.70.0.1"},
		},
		"IPv4 comes after IPv6": {
			{host: "2001:db8::1/64", routes: "2001:db8::1", public: "2001:db8::1"},
			{host: "192.0.2.1/24 2001:db8::1/64", routes: "192.0.2.1 2001:db8::1", public: wan},
		},
		"the tunnel to the members comes": {
			{host: "10.0.0.1/24", routes: lan, members: lan, public: lan},
			{host: "10.0.0.1/24 10.8.0.5/24,wg0", routes: lan, members: "10.8.0.5", public: lan, mesh: "10.8.0.5", outside: lan},
			{
				host: "10.0.0.1/24 10.8.0.5/24,wg0", routes: lan, members: "10.0.0.1 10.8.0.5",
				public: lan, mesh: "10.8.0.5", outside: lan,
			},
		},

		"a temporary address is the kernel's source": {
			{host: "2001:db8::7/64,temporary 2001:db8::1/64", routes: "2001:db8::7", public: "2001:db8::1"},
		},
		"the stable address is late": {
			{host: "2001:db8::7/64,temporary", routes: "2001:db8::7", members: "2001:db8::7", public: "2001:db8::7"},
			{host: "2001:db8::7/64,temporary 2001:db8::1/64", routes: "2001:db8::7", members: "2001:db8::7", public: "2001:db8::1"},
		},
		"a deprecated address is not chosen": {
			{host: "2001:db8::9/64,deprecated 2001:db8::1/64", routes: "2001:db8::1", public: "2001:db8::1"},
		},
		"a further prefix comes, and later replaces the first": {
			{host: "2001:db8::1/64", routes: "2001:db8::1", public: "2001:db8::1"},
			{host: "2001:db8::1/64 2001:db8:b::1/64", routes: "2001:db8:b::1", public: "2001:db8::1"},
			{host: "2001:db8::1/64,deprecated 2001:db8:b::1/64", routes: "2001:db8:b::1", public: "2001:db8:b::1"},
		},
		"a global prefix comes after a private one": {
			{host: "fd00::1/64", routes: "fd00::1", public: "fd00::1"},
			{host: "fd00::1/64 2001:db8::1/64", routes: "2001:db8::1", public: "2001:db8::1"},
		},

		"a floating IPv6 address is the newest": {
			{host: "2001:db8::1/64 2001:db8::50/64", routes: "2001:db8::50", public: "2001:db8::1"},
		},
		"a floating address without a subnet is the oldest": {
			{host: "2001:db8::50/128 2001:db8::1/64", routes: "2001:db8::50", public: "2001:db8::1"},
		},
		"only a floating address without a route is left": {
			alone,
			{host: "192.0.2.50/32", public: wan},
			{host: "192.0.2.50/32 192.0.2.1/24", routes: wan, public: wan},
		},
		"a floating address with the LAN's prefix becomes the first": {
			{host: "192.0.2.1/24 192.0.2.50/24", routes: wan, members: wan, public: wan},
			{host: "192.0.2.50/24", routes: "192.0.2.50", members: "192.0.2.50", public: "192.0.2.50"},
			{host: "192.0.2.50/24", routes: "192.0.2.50", members: "192.0.2.50", restart: true, public: "192.0.2.50"},
			{host: "192.0.2.50/24 192.0.2.1/24", routes: "192.0.2.50", members: "192.0.2.50", public: wan},
		},
		"neither address has a subnet": {
			{host: "192.0.2.1/32 203.0.113.50/32", routes: wan, public: wan},
			{host: "203.0.113.50/32", routes: "203.0.113.50", public: "203.0.113.50"},
			{host: "203.0.113.50/32 192.0.2.1/32", routes: "203.0.113.50", public: wan},
		},
		"a virtual address is the kernel's source": {{host: "192.0.2.1/24", routes: "192.0.2.100", public: wan}},

		"a private join, and restarts among public members": {
			private,
			{host: twoNets, routes: wan, members: wan, restart: true, public: wan, mesh: lan, outside: wan},
			{host: twoNets, routes: wan, members: "192.0.2.1 10.0.0.1", restart: true, public: wan, mesh: lan, outside: wan},
		},
		"the founder admits a newcomer at its private address": {
			{host: twoNets, routes: wan, public: wan},
			{host: twoNets, routes: wan, joined: lan, public: wan, mesh: lan, outside: wan},
		},
		"a join on a second private network": {
			private,
			{
				host: twoNets + " 10.1.0.1/24,eth2", routes: wan, members: lan, joined: "10.1.0.1",
				public: wan, mesh: lan, outside: wan,
			},
		},
		"the private network is away": {
			private,
			{host: "192.0.2.1/24", routes: wan, members: wan, restart: true, public: wan},
			{host: twoNets, routes: wan, members: "192.0.2.1 10.0.0.1", public: wan, mesh: lan, outside: wan},
		},
		"a public mesh stays beside private members": {
			{host: twoNets, routes: wan, members: wan, public: wan},
			{host: twoNets, routes: wan, members: "10.0.0.1 192.0.2.1", restart: true, public: wan},
		},
		"a private join leaves a mesh on IPv6 alone": {
			{
				host: twoNets + " 2001:db8::1/64", routes: wan + " 2001:db8::1", members: "2001:db8::1",
				public: wan, mesh: "2001:db8::1", outside: wan,
			},
			{
				host: twoNets + " 2001:db8::1/64", routes: wan + " 2001:db8::1", members: "2001:db8::1", joined: lan,
				public: wan, mesh: "2001:db8::1", outside: wan,
			},
		},
		"the uplink returns with another address, beside a private network": {
			{host: twoNets, routes: wan, members: wan, public: wan},
			{host: "10.0.0.1/24,eth1", members: "0.0.0.0", public: lan},
			{host: "192.0.2.6/24 10.0.0.1/24,eth1", routes: "192.0.2.6", members: "192.0.2.6", public: "192.0.2.6"},
		},
		"a private mesh outlasts the uplink": {
			private,
			{host: "10.0.0.1/24,eth1", members: lan, restart: true, public: lan},
			{host: twoNets, routes: wan, members: wan, public: wan, mesh: lan, outside: wan},
		},
		"all addresses are away": {alone, {public: wan}},
		"--mesh wins":            {{host: twoNets, routes: wan, joined: lan, fixed: wan, public: wan}},
	} {
		t.Run(name, func(t *testing.T) {
			var f Facts
			for i, m := range story {
				f.Host = parseHost(m.host)
				f.Routes = parseAddrs(m.routes)
				f.Members = parseAddrs(m.members)
				f.Joined = parseAddr(m.joined)
				f.Mesh = parseAddr(m.fixed)
				if m.restart {
					f.Current = Choice{}
				}
				want := [...]netip.Addr{parseAddr(m.public), parseAddr(cmp.Or(m.mesh, m.public)), parseAddr(m.outside)}
				for range 2 { // a choice must last
					c := Choose(f)
					if got := [...]netip.Addr{c.Public, c.Mesh, c.Outside}; got != want {
						t.Fatalf("moment %d: Choose(%+v) = %v for public, mesh and outside, want %v", i, f, got, want)
					}
					f.Former = f.Remember(c)
					f.Current = c
				}
			}
		})
	}
}

// The history of a gateway may name a temporary address.
func TestChooseLeavesFormerTemporaryAddress(t *testing.T) {
	temporary := parseAddrs("2001:db8::7")
	f := Facts{
		Host:    parseHost("2001:db8::1/64 2001:db8::7/64,temporary"),
		Routes:  temporary,
		Members: temporary,
		Former:  History{Public: temporary, Mesh: temporary},
	}
	c := Choose(f)
	if got, want := [...]netip.Addr{c.Public, c.Mesh}, parseAddr("2001:db8::1"); got != [...]netip.Addr{want, want} {
		t.Errorf("Choose(%+v) = %v for public and mesh, want %v", f, got, want)
	}
}

// A provider assigns a new IPv6 prefix every day. The history stays short, and keeps the IPv4 address.
func TestHistoryIsBounded(t *testing.T) {
	own := parseAddr("192.0.2.1")
	f := Facts{Former: History{Public: []netip.Addr{own}}}
	for day := range 3 * maxHistory {
		six := fmt.Sprintf("2001:db8:%d::1", day)
		f.Host = parseHost("192.0.2.50/24 192.0.2.1/24 " + six + "/64")
		f.Routes = parseAddrs("192.0.2.50 " + six)
		c := Choose(f)
		if c.Public != own {
			t.Fatalf("day %d: Choose(%+v).Public = %v, want %v", day, f, c.Public, own)
		}
		f.Former = f.Remember(c)
		if got := len(f.Former.Public); got > maxHistory {
			t.Fatalf("day %d: Remember returns %d public addresses, want at most %d", day, got, maxHistory)
		}
	}
}

func TestSources(t *testing.T) {
	host := parseHost("192.0.2.1/24 192.0.2.2/24 10.0.0.1/24,eth1 2001:db8::1/64 2001:db8::2/64 2001:db8::7/64,temporary")
	for _, c := range []struct{ name, public, want4, want6 string }{
		{"no address of the host", "", "192.0.2.1/24", "2001:db8::1/64"},
		{"an IPv4 address", "192.0.2.2", "192.0.2.2/24", "2001:db8::1/64"},
		{"an IPv6 address", "2001:db8::2", "192.0.2.1/24", "2001:db8::2/64"},
		{"a name with both", "2001:db8::2 192.0.2.2", "192.0.2.2/24", "2001:db8::2/64"},
		{"a name with worse records first", "10.0.0.1 2001:db8::7 2001:db8::2 192.0.2.2", "192.0.2.2/24", "2001:db8::2/64"},
		{"a temporary address", "2001:db8::7", "192.0.2.1/24", "2001:db8::7/64"},
		{"a private address", "10.0.0.1", "10.0.0.1/24", "2001:db8::1/64"},
		{"a name in /etc/hosts", "127.0.1.1", "192.0.2.1/24", "2001:db8::1/64"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := Choose(Facts{Host: host, Routes: parseAddrs("192.0.2.1 2001:db8::7"), Public: parseAddrs(c.public)}).Sources
			if want := (Sources{netip.MustParsePrefix(c.want4), netip.MustParsePrefix(c.want6)}); got != want {
				t.Errorf("sources for the endpoint %q = %v, want %v", c.public, got, want)
			}
		})
	}
}

func TestInstead(t *testing.T) {
	f := Facts{
		Host:    parseHost("192.0.2.50/24 192.0.2.1/24 10.0.0.5/24,eth1 2001:db8::1/64 2001:db8::50/128"),
		Current: Choice{Mesh: parseAddr("192.0.2.1"), Public6: parseAddr("2001:db8::1")},
	}
	for source, want := range map[string]string{
		"192.0.2.50": "192.0.2.1", "2001:db8::50": "2001:db8::1", "192.0.2.1": "", "10.0.0.5": "", "": "",
	} {
		if got := f.Instead(parseAddr(source)); got != parseAddr(want) {
			t.Errorf("Instead(%q) = %v, want %q", source, got, want)
		}
	}
}

func TestIsApart(t *testing.T) {
	host := parseHost("192.0.2.1/24 10.0.0.1/24,eth1 10.0.0.2/24,eth1 fd00::1/64,eth1 198.51.100.1/24,eth1 fd01::1/64")
	for local, want := range map[string]bool{
		"10.0.0.1": false, "10.0.0.2": false, "fd00::1": false, "fe80::1": false, "127.0.0.1": false,
		"192.0.2.1": true, "198.51.100.1": true, "fd01::1": true,
	} {
		if got := IsApart(host, parseAddr("10.0.0.1"), parseAddr(local)); got != want {
			t.Errorf("IsApart(10.0.0.1, %s) = %t, want %t", local, got, want)
		}
	}
}
