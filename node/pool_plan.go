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
	routed     []netip.Prefix // those of the pool's Prefixes that lead into the tunnel
	outside    []tun.Use      // except for these
	masquerade []netip.Prefix // routed, and the pool's ULA
	own        []netip.Prefix // the gateway's addresses in them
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

// planPool decides what leads into the tunnel. The host keeps what it uses. Where that includes all of a prefix, or an
// address which the interface itself would take, the prefix is left out, unless it is routed already: its devices work,
// and go on.
func planPool(pool cluster.Pool, routed []netip.Prefix, uses []tun.Use) (plan poolPlan) {
	for _, p := range pool.Prefixes {
		c, own := collision{prefix: p}, slices.Concat(pool.Local(p)) // to Linux the network address is like any other
		for _, u := range uses {
			if u.Prefix.Bits() < p.Bits() && slices.Contains(pool.Imported, p) {
				continue // the server's more specific route won against it, too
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

// innerAddresses returns those of every gateway inside the tunnel, each with the length of its network.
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

// sameSetUp reports whether two plans ask the same of the data plane.
func (p poolPlan) sameSetUp(q poolPlan) bool {
	return slices.Equal(p.own, q.own) && slices.Equal(p.masquerade, q.masquerade) && slices.Equal(p.outside, q.outside)
}

// addresses returns those of the gateway inside the tunnel.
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
