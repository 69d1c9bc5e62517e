package cluster

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/model"
)

// decodeDomains turns n into a domain network if the fields that value returns describe one. The synthetic prefix has a
// field of its own, so that no merge with another network of the same name can make real addresses synthetic.
func decodeDomains(n model.Network, value func(field string) []byte) model.Network {
	prefix, _ := netip.ParsePrefix(string(value(fieldSyntheticPrefix)))
	var domains []string
	for word := range strings.FieldsSeq(string(value(fieldDomains))) {
		domain, err := model.ParseNetworkDomain(word)
		if err == nil && len(domains) < model.MaxDomains && !slices.Contains(domains, domain) {
			domains = append(domains, domain)
		}
	}
	if len(domains) == 0 || model.UnfitSyntheticPrefix(prefix) != "" {
		return n
	}
	// Without any prefix the exit would connect to the internet, so a malformed list puts the network out of effect.
	resolvesTo := splitAddrs(string(value(fieldResolvesTo)), netip.ParsePrefix)
	if len(resolvesTo) != len(strings.Fields(string(value(fieldResolvesTo)))) || checkResolvesTo(n.Name, resolvesTo) != nil {
		return n
	}
	return model.Network{
		Name:       n.Name,
		Prefixes:   []netip.Prefix{prefix},
		Via:        n.Via,
		Domains:    domains,
		ResolvesTo: resolvesTo,
	}
}

// placed returns edits.Put, in which each domain network without a prefix has got a free one, unless the range is full.
// current holds the networks before the edits.
func (edits NetworkEdits) placed(current []model.Network) []model.Network {
	put := slices.Clone(edits.Put)
	for i, n := range put {
		if !n.HasDomains() || len(n.Prefixes) > 0 {
			continue
		}
		unchanged := filter(current, func(o model.Network) bool {
			isReplaced := slices.ContainsFunc(put, func(n model.Network) bool { return n.Name == o.Name })
			return !isReplaced && !slices.Contains(edits.Remove, o.Name)
		})
		if p, ok := model.FreeSyntheticPrefix(n.Name, append(unchanged, put...)); ok {
			put[i].Prefixes = []netip.Prefix{p}
		}
	}
	return put
}

// checkDomains validates the fields of a network that concern domains, in isolation.
func checkDomains(n model.Network) error {
	switch {
	case !n.HasDomains() && len(n.ResolvesTo) > 0:
		return networkError(n.Name, "has no domains that could resolve to addresses", "omit --resolves-to")
	case !n.HasDomains():
		return nil
	case len(n.Domains) > model.MaxDomains:
		return &LimitError{What: "number of domains", Got: len(n.Domains), Max: model.MaxDomains}
	case n.Routed || len(n.NAT) > 0 || n.Probe.IsValid():
		return networkError(n.Name, "is named by domains, so its exits connect from their own addresses and probe nothing",
			"omit --routed, --nat-address and --probe")
	case len(n.Prefixes) != 1:
		return networkError(n.Name, "needs one synthetic prefix, and none of the usual size is free",
			"add the domains to another network, or choose a free /24 with --synthetic-prefix")
	}
	if reason := model.UnfitSyntheticPrefix(n.Prefixes[0]); reason != "" {
		return networkError(n.Name, fmt.Sprintf("cannot have the synthetic prefix %s, which %s", n.Prefixes[0], reason),
			"use a prefix such as 198.18.0.0/22, or omit --synthetic-prefix")
	}
	for i, domain := range n.Domains {
		if parsed, _ := model.ParseNetworkDomain(domain); parsed != domain || slices.Contains(n.Domains[:i], domain) {
			return networkError(n.Name, fmt.Sprintf("has the malformed or repeated domain %.80q", domain),
				"write each domain once, in lower case")
		}
	}
	return checkResolvesTo(n.Name, n.ResolvesTo)
}

func checkResolvesTo(name string, prefixes []netip.Prefix) error {
	if len(prefixes) > model.MaxNetworkPrefixes {
		return &LimitError{What: "number of prefixes to resolve to", Got: len(prefixes), Max: model.MaxNetworkPrefixes}
	}
	for _, p := range prefixes {
		if reason := model.UnfitPrefix(p); reason != "" {
			return networkError(name, fmt.Sprintf("cannot resolve to %s, which %s", p, reason),
				"use a unicast range such as 10.1.0.0/16; without --resolves-to the names may lead to the internet")
		}
	}
	return nil
}

// checkDomainsAreFree refuses a change that gives a network a domain of another network.
func checkDomainsAreFree(was, n model.Network, others []model.Network) error {
	for _, domain := range n.Domains {
		i := slices.IndexFunc(others, func(o model.Network) bool { return slices.Contains(o.Domains, domain) })
		if i >= 0 && !slices.Contains(was.Domains, domain) {
			return networkError(n.Name, fmt.Sprintf("cannot have %s, which is a domain of network %q", domain, others[i].Name),
				"a domain belongs to one network: name that network in the rules, or use a longer domain")
		}
	}
	return nil
}

// checkSyntheticRange refuses a new prefix p of network n if the synthetic range would no longer be one range that
// contains only domain networks.
func (s *Store) checkSyntheticRange(t *tx, n model.Network, p netip.Prefix, others []model.Network, pool Pool) error {
	if !n.HasDomains() {
		if o, found := syntheticOverlap(p, others); found {
			return networkError(n.Name, fmt.Sprintf("cannot have %s, which overlaps %s (%s)", p, o.With, o.Other),
				"choose another range, or first move the domain networks with `gatemesh network set NAME --synthetic-prefix`")
		}
		return nil
	}
	wanted := model.SyntheticRangeOf(p)
	if inUse := model.SyntheticRanges(others); len(inUse) > 0 && !slices.Contains(inUse, wanted) {
		return networkError(n.Name, fmt.Sprintf("cannot have %s, which is outside the synthetic range %s", p, inUse[0]),
			"omit --synthetic-prefix; to move all domain networks at once, use `gatemesh config apply`")
	}
	if user := userOfRange(wanted, others, pool, t.branches, s.Gateways()); user != "" {
		return networkError(n.Name, fmt.Sprintf("needs the synthetic range %s, which overlaps %s", wanted, user),
			"choose a prefix in a /16 that is used nowhere, as in --synthetic-prefix 172.29.0.0/22")
	}
	return nil
}

// syntheticOverlap returns the synthetic range that a prefix overlaps, and whether there is one. A default route overlaps
// none.
func syntheticOverlap(p netip.Prefix, networks []model.Network) (model.Overlap, bool) {
	for _, r := range model.SyntheticRanges(networks) {
		if r.Overlaps(p) && !model.IsDefaultRoute(p) {
			return model.Overlap{Prefix: p, With: "the synthetic range of the domain networks", Other: r}, true
		}
	}
	return model.Overlap{}, false
}

// userOfRange describes something that has real addresses in a synthetic range; "" if there is nothing.
func userOfRange(
	r netip.Prefix, networks []model.Network, pool Pool, branches *branchTable, gateways []model.Gateway,
) string {
	overlaps := func(p netip.Prefix) bool { return r.Overlaps(p) && !model.IsDefaultRoute(p) }
	if slices.ContainsFunc(pool.All(), overlaps) {
		return "the address pool"
	}
	for _, n := range networks {
		if !n.HasDomains() && slices.ContainsFunc(n.Prefixes, overlaps) {
			return fmt.Sprintf("network %q", n.Name)
		}
	}
	if b, p, found := branches.find(overlaps); found {
		return fmt.Sprintf("%s behind device %q", p, b.Name)
	}
	for _, g := range gateways {
		addresses := slices.Concat(gatewayAddresses(g), g.Further)
		if i := slices.IndexFunc(addresses, r.Contains); i >= 0 {
			return fmt.Sprintf("%s, an address of gateway %s", addresses[i], g.Name)
		}
	}
	return ""
}

// UserOfRange describes a pool, network, branch or gateway that has addresses in a synthetic range; "" if there is none.
// Writes refuse such an overlap, but a partition or a gateway's new address can cause one.
func (s *Store) UserOfRange(r netip.Prefix) (string, error) {
	v := s.State()
	networks, pool, err := v.networks()
	if err != nil {
		return "", err
	}
	return userOfRange(r, networks, pool, v.branches, v.Gateways()), nil
}
