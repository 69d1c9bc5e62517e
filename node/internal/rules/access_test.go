package rules

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/testenv/seeded"
)

// TestAccessAgreesWithFilter compares access lists with the filter's verdicts about single flows, for random rules.
func TestAccessAgreesWithFilter(t *testing.T) {
	addr := netip.MustParseAddr
	ends := rapid.SampledFrom([]string{
		"tag:branch", "devices", "gateways", "internet", "any", "network:dmz", "9.9.9.9", "9.9.9.0/25", "9.0.0.0/8", "10.20.3.0/24",
		"10.0.0.0/8", "10.0.0.0/30", "100.64.0.7", "100.64.0.0/24", "169.254.0.0/16",
	})
	ports := rapid.SampledFrom([]string{"", ":icmp", ":tcp/443", ":tcp/400-500,udp/53", ":tcp/8443", ":udp", ":tcp/65535"})
	rules := rapid.Custom(func(t *rapid.T) string {
		return ends.Draw(t, "from") + " " + ends.Draw(t, "to") + ports.Draw(t, "ports")
	})
	verdicts := rapid.SampledFrom([]model.Verdict{model.Allow, model.Deny})
	devices := []model.Device{
		{Key: model.Key{1}, Name: "shop", Addresses: []netip.Addr{addr("100.64.0.9")}},
		{Key: model.Key{2}, Name: "anna", Addresses: []netip.Addr{addr("100.64.0.7")}},
	}
	subjects := map[string][]string{
		"anna":        {"100.64.0.7"},
		"shop":        {"100.64.0.9", "10.20.0.0", "10.20.3.4"},
		"network:dmz": {"9.9.9.1", "9.9.9.9", "9.9.9.200"},
		"internet":    {"8.8.8.8", "9.1.1.1"},
		"gateways":    {"100.64.0.1", "203.0.113.2"},
		"10.0.0.2":    {"10.0.0.2"},
		"10.1.1.1":    {"10.1.1.1"},
	}
	flows := []model.Ports{{Protocol: "icmp"}, {Protocol: "udp", First: 53}, {Protocol: "udp", First: 54}}
	for _, port := range []uint16{53, 399, 400, 443, 500, 501, 8443, 8444, 65535} {
		flows = append(flows, model.Ports{Protocol: "tcp", First: port})
	}
	seeded.Check(t, func(rt *rapid.T) {
		s := ruleState(t, model.Defaults{Devices: verdicts.Draw(rt, "devices"), Networks: verdicts.Draw(rt, "networks")},
			rapid.SliceOfN(rules, 0, 6).Draw(rt, "rules")...)
		c := s.Compile()
		inbound := rapid.Bool().Draw(rt, "inbound")
		for name, own := range subjects {
			subject := mustSelector(t, name)
			list, err := c.Access(t.Context(), subject, inbound, devices)
			if err != nil {
				rt.Fatal(err)
			}
			ranges := c.ranges(subject, devices)
			for other, peers := range subjects {
				for i := range len(own) * len(peers) {
					src, dst := addr(own[i%len(own)]), addr(peers[i/len(own)])
					if inbound {
						src, dst = dst, src
					}
					if other == name || (!c.IsDevice(src) && !c.IsDevice(dst)) {
						continue
					}
					open := listedPorts(list, rangeOf(ranges, src), rangeOf(ranges, dst))
					for _, f := range flows {
						listed := slices.ContainsFunc(open, func(p model.Ports) bool { return p.Protocol == f.Protocol && p.First <= f.First && f.First <= p.Last })
						if want := c.filter.Explain(src, dst, protocolNumbers[f.Protocol], f.First).Allowed; listed != want {
							rt.Fatalf("list of %s: from %s to %s %s/%d: listed %v, allowed %v", name, src, dst, f.Protocol, f.First, listed, want)
						}
					}
				}
			}
		}
	})
}

// rangeOf returns the range with the longest prefix that contains an address.
func rangeOf(ranges []*Range, a netip.Addr) (found *Range) {
	for _, r := range ranges {
		if r.Prefix.Contains(a) {
			found = r
		}
	}
	return found
}

// listedPorts returns all ports that a reader of the list takes to be open between two ranges. An entry also covers the ranges
// without a name inside its own ranges.
func listedPorts(list []Access, from, to *Range) (open []model.Ports) {
	covers := func(entry, r *Range) bool {
		for r.Prefix != entry.Prefix && r.isAnonymous() && !r.Local && r.parent != nil {
			r = r.parent
		}
		return r.Prefix == entry.Prefix
	}
	for _, a := range list {
		if covers(a.From, from) && covers(a.To, to) {
			open = append(open, a.Ports...)
		}
	}
	return open
}

func TestAccessOmitsHostsWithoutFurtherPorts(t *testing.T) {
	closed := model.Defaults{Devices: model.Deny, Networks: model.Deny}
	s := ruleState(t, closed, "100.64.0.7 network:dmz:tcp/443", "100.64.0.7 9.9.9.9:tcp/22", "100.64.0.7 9.9.9.8:tcp/443", "100.64.0.7 internet")
	s.Rules[3].Disabled = true
	list, err := s.Compile().Access(t.Context(), mustSelector(t, "100.64.0.7"), false, nil)
	if err != nil {
		t.Fatalf("Access: %v", err)
	}
	var got []string
	for _, a := range list {
		got = append(got, fmt.Sprint(a.To.Owner, " ", model.FormatPorts(a.Ports)))
	}
	if want := []string{"network:dmz tcp/443", "9.9.9.9 tcp/22,443", "gateways icmp,tcp/53,udp/53"}; !slices.Equal(got, want) {
		t.Errorf("Access = %q, want %q", got, want)
	}
}

func TestAccessRefusesTooManyPairs(t *testing.T) {
	s := ruleState(t, model.Defaults{Devices: model.Deny, Networks: model.Deny})
	var hosts []netip.Prefix
	for a := netip.MustParseAddr("10.99.0.0"); len(hosts)*len(hosts) <= maxAccessPairs; a = a.Next() {
		hosts = append(hosts, netip.PrefixFrom(a, 32))
	}
	s = s.WithNetworks(cluster.NetworkEdits{Put: []model.Network{{Name: "hosts", Prefixes: hosts}}})
	if _, err := s.Compile().Access(t.Context(), mustSelector(t, "network:hosts"), true, nil); !errors.Is(err, ErrTooMuchAccess) {
		t.Errorf("Access gets the error %v, want %v", err, ErrTooMuchAccess)
	}
}
