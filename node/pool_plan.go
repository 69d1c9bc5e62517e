package node

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/vpn/tun"
)

// poolPlan says which parts of the pool are routed into the tunnel on this host.
type poolPlan struct {
	routed     []netip.Prefix // the pool's prefixes that are routed into the tunnel
	outside    []tun.Use      // exceptions within routed, which the host uses
	masquerade []netip.Prefix // routed, and the pool's ULA
	own        []netip.Prefix // the gateway's addresses in those prefixes
	collisions []collision
}

// collision is a pool prefix whose conflict with the host's addresses cannot be resolved by exceptions.
type collision struct {
	prefix netip.Prefix
	uses   []tun.Use
}

func (c collision) Error() string {
	return fmt.Sprintf("the pool %s collides with this host's %s", c.prefix, nameUses(c.uses))
}

// planPool decides what is routed into the tunnel. Addresses that the host uses are excluded. If the host uses a whole prefix,
// or an address that the interface itself needs, the prefix is omitted, unless it is already routed and has working devices.
func planPool(pool cluster.Pool, routed []netip.Prefix, uses []tun.Use) (plan poolPlan) {
	for _, p := range pool.Prefixes {
		c, own := collision{prefix: p}, slices.Concat(pool.Local(p)) // Linux treats the network address like any other
		for _, u := range uses {
			if u.Prefix.Bits() < p.Bits() && slices.Contains(pool.Imported, p) {
				continue // the imported server's more specific route overrode it, too
			}
			if u.Prefix == p || slices.ContainsFunc(own, u.Prefix.Contains) {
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
	pool.Prefixes = plan.routed
	plan.masquerade, plan.own = pool.All(), innerAddresses(pool)
	return plan
}

// innerAddresses returns the in-tunnel addresses that all gateways share, each with the prefix length of its network.
func innerAddresses(pool cluster.Pool) (all []netip.Prefix) {
	for _, p := range pool.All() {
		for _, own := range pool.Gateway(p) {
			if !slices.Contains(all, own) {
				all = append(all, own)
			}
		}
	}
	return all
}

// sameSetUp reports whether two plans need the same data plane configuration.
func (p poolPlan) sameSetUp(q poolPlan) bool {
	return slices.Equal(p.own, q.own) && slices.Equal(p.masquerade, q.masquerade) && slices.Equal(p.outside, q.outside)
}

// addresses returns the gateway's in-tunnel addresses.
func (p poolPlan) addresses() (all []netip.Addr) {
	for _, q := range p.own {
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

// nameUses formats the first few uses for a message.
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
