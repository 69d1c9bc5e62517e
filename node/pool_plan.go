package node

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/vpn/tun"
)

// poolPlan is how the pool and what the host needs for itself fit together.
type poolPlan struct {
	routed     []netip.Prefix // IPv4 prefixes that lead into the tunnel
	outside    []tun.Use      // except for these
	collisions []collision
}

// collision is a prefix in which the host needs more than can be kept outside the tunnel.
type collision struct {
	prefix netip.Prefix
	uses   []tun.Use
}

func (c collision) Error() string {
	return fmt.Sprintf("the pool %s collides with this host's %s", c.prefix, nameUses(c.uses))
}

// planPool decides what leads into the tunnel. The host keeps what it uses. Where that includes an address which the
// interface itself would take, the prefix is left out, unless it is routed already: its devices work, and go on.
func planPool(prefixes, routed []netip.Prefix, uses []tun.Use) (plan poolPlan) {
	for _, p := range prefixes {
		c, own := collision{prefix: p}, slices.Concat(cluster.Pool{}.Local(p)) // to Linux the network address is like any other
		for _, u := range uses {
			if slices.ContainsFunc(own, u.Prefix.Contains) {
				c.uses = append(c.uses, u)
			}
		}
		if len(c.uses) > 0 {
			plan.collisions = append(plan.collisions, c)
		}
		if len(c.uses) == 0 || slices.Contains(routed, p) {
			plan.routed = append(plan.routed, p)
		}
	}
	seen := map[netip.Prefix]bool{}
	for _, u := range uses {
		covered := func(p netip.Prefix) bool { return u.Prefix.Overlaps(p) && u.Prefix.Bits() <= p.Bits() }
		if !seen[u.Prefix] && slices.ContainsFunc(plan.routed, u.Prefix.Overlaps) && !slices.ContainsFunc(plan.routed, covered) {
			plan.outside, seen[u.Prefix] = append(plan.outside, u), true
		}
	}
	return plan
}

// tunConfig returns the Addresses, Masquerade and Outside of the plan.
func (p poolPlan) tunConfig(ula netip.Prefix) tun.Config {
	c := tun.Config{Masquerade: append(slices.Clone(p.routed), ula), Outside: prefixesOf(p.outside)}
	for _, q := range c.Masquerade {
		c.Addresses = append(c.Addresses, netip.PrefixFrom(cluster.GatewayAddress(q), q.Bits()))
	}
	return c
}

// addresses returns those of the gateway inside the tunnel.
func (p poolPlan) addresses(ula netip.Prefix) (all []netip.Addr) {
	for _, q := range p.tunConfig(ula).Addresses {
		if !slices.Contains(all, q.Addr()) { // prefixes may overlap
			all = append(all, q.Addr())
		}
	}
	return all
}

func prefixesOf(uses []tun.Use) (all []netip.Prefix) {
	for _, u := range uses {
		if !slices.Contains(all, u.Prefix) {
			all = append(all, u.Prefix)
		}
	}
	return all
}

// nameUses names the first few.
func nameUses(uses []tun.Use) string {
	const few = 8
	var names []string
	for _, u := range uses[:min(len(uses), few)] {
		names = append(names, u.Text)
	}
	if len(uses) > few {
		names = append(names, fmt.Sprintf("%d more", len(uses)-few))
	}
	return strings.Join(names, ", ")
}
