package filter

import (
	"slices"
	"testing"
)

func TestNAT64UsesTheEmbeddedAddress(t *testing.T) {
	anna := families[1].anna
	guest := officePolicy()
	guest.Sets = append(guest.Sets, Set{Internet: true, Except: prefixes("9.9.9.0/24")})
	guest.Rules = append(guest.Rules, Rule{From: 0, To: 2})
	translator := officePolicy()
	translator.Sets[1] = Set{Prefixes: prefixes("64:ff9b::/96")}
	translator.Rules[0].Ports = nil
	open := officePolicy()
	open.WithNetworks = true
	filters := map[string]*Filter{"internet": Compile(guest), "translator": Compile(translator), "default": Compile(open)}
	for _, c := range []struct {
		name string
		to   string
		port uint16
		// the filters that let the packet pass: with a rule to the internet, with a rule to the translator's prefix, by default
		passes []string
	}{
		{"public", "64:ff9b::8.8.8.8", 80, []string{"internet", "translator", "default"}},
		{"excepted from the internet", "64:ff9b::9.9.9.9", 80, []string{"translator", "default"}},
		{"private", "64:ff9b::10.9.0.5", 80, []string{"default"}},
		{"private, with a rule for IPv4", "64:ff9b::10.9.0.5", 443, []string{"internet", "default"}},
		{"guarded port", "64:ff9b::10.9.0.1", meshPort, nil},
		{"link-local", "64:ff9b::169.254.169.254", 80, nil},
		{"another device", "64:ff9b::100.64.0.3", 80, nil},
		{"the inner resolver", "64:ff9b::100.64.0.1", 53, []string{"default"}},
		{"public, local-use prefix", "64:ff9b:1::8.8.8.8", 80, []string{"default"}},
		{"metadata, local-use prefix", "64:ff9b:1::168.63.129.16", 80, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := parsed(t, tcp(anna, addr(c.to), 40000, c.port, tcpSYN))
			for name, f := range filters {
				if got, want := f.passes(p, FromDevice, new(Flows), start), slices.Contains(c.passes, name); got != want {
					t.Errorf("filter %q: Pass(SYN to port %d of %s) = %v, want %v", name, c.port, c.to, got, want)
				}
			}
		})
	}
}
