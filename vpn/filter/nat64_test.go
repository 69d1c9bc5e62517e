package filter

import "testing"

func TestNAT64UsesTheEmbeddedAddress(t *testing.T) {
	anna := families[1].anna
	guest := officePolicy()
	guest.Sets = append(guest.Sets, Set{Internet: true, Except: prefixes("9.9.9.0/24")})
	guest.Rules = append(guest.Rules, Rule{From: 0, To: 2})
	translator := officePolicy()
	translator.Sets[1], translator.Rules[0].Ports = Set{Prefixes: prefixes("64:ff9b::/96")}, nil
	open := officePolicy()
	open.WithNetworks = true
	filters := []*Filter{Compile(guest), Compile(translator), Compile(open)}
	for _, c := range []struct {
		to   string
		port uint16
		want [3]bool // with a rule to the internet, with a rule to the translator's prefix, by default
	}{
		{"64:ff9b::8.8.8.8", 80, [3]bool{true, true, true}},
		{"64:ff9b::9.9.9.9", 80, [3]bool{false, true, true}},
		{"64:ff9b::10.9.0.5", 80, [3]bool{false, false, true}},
		{"64:ff9b::10.9.0.5", 443, [3]bool{true, false, true}},
		{"64:ff9b::10.9.0.1", meshPort, [3]bool{}},
		{"64:ff9b::169.254.169.254", 80, [3]bool{}},
		{"64:ff9b::100.64.0.3", 80, [3]bool{}},
		{"64:ff9b::100.64.0.1", 53, [3]bool{false, false, true}},
		{"64:ff9b:1::8.8.8.8", 80, [3]bool{false, false, true}},
		{"64:ff9b:1::168.63.129.16", 80, [3]bool{}},
	} {
		for i, f := range filters {
			p := parsed(t, tcp(anna, addr(c.to), 40000, c.port, tcpSYN))
			if got := f.Pass(p, FromDevice, new(Flows), start); got != c.want[i] {
				t.Errorf("filter %d, port %d of %s: passes %v", i, c.port, c.to, got)
			}
		}
	}
}
