package host

import (
	"fmt"
	"net/netip"
	"slices"
)

// network is a snapshot of the host's interfaces, addresses and routes, apart from the tunnel.
type network struct {
	links     map[int]string // names by index
	bridges   []string
	routes    []hostRoute              // of the main table
	addresses map[string][]hostAddress // by link
}

func newNetwork() network {
	return network{links: map[int]string{}, addresses: map[string][]hostAddress{}}
}

// hostAddress is an address of a link.
type hostAddress struct {
	netip.Prefix
	tentative bool // duplicate address detection is still running
}

// hostRoute is a unicast route through a link that has a carrier.
type hostRoute struct {
	to     netip.Prefix
	via    netip.Addr // zero for an on-link route
	link   string
	metric int
}

// Minimum prefix lengths of an attached subnet. Without them, a DHCP server or router advertisement could take half of the
// internet out of the tunnel with one prefix.
const (
	shortestIPv4Subnet = 8
	shortestIPv6Subnet = 48
)

// attached reports whether r is an on-link route that contains an address of its link. Other on-link routes are not trusted,
// because DHCP option 121 and router advertisements can declare any prefix on-link.
func (n network) attached(r hostRoute) bool {
	shortest := shortestIPv6Subnet
	if r.to.Addr().Is4() {
		shortest = shortestIPv4Subnet
	}
	return !r.via.IsValid() && r.to.Bits() >= shortest && slices.ContainsFunc(n.addresses[r.link], func(a hostAddress) bool {
		return r.to.Contains(a.Addr())
	})
}

// localPrefixes returns the destinations that stay outside the tunnel: attached subnets, and a branch router's networks.
func localPrefixes(s Settings, n network) []netip.Prefix {
	local := slices.Clone(s.Networks)
	for _, r := range n.routes {
		if n.attached(r) {
			local = append(local, r.to)
		}
	}
	return masked(local)
}

// linkScoped are the destinations that no tunnel carries: link-local addresses, multicast and broadcast.
var linkScoped = []netip.Prefix{
	netip.MustParsePrefix("169.254.0.0/16"),
	netip.MustParsePrefix("224.0.0.0/4"),
	netip.MustParsePrefix("255.255.255.255/32"),
	netip.MustParsePrefix("fe80::/10"),
	netip.MustParsePrefix("ff00::/8"),
}

func covers(outer, inner netip.Prefix) bool {
	return outer.Bits() <= inner.Bits() && outer.Contains(inner.Addr())
}

func anyCovers(outer []netip.Prefix, inner netip.Prefix) bool {
	return slices.ContainsFunc(outer, func(p netip.Prefix) bool { return covers(p, inner) })
}

// describe lists the usable addresses and the routes of all links except the link named ignore.
func (n network) describe(ignore string) (lines []string) {
	for name, addresses := range n.addresses {
		for _, a := range addresses {
			if name != ignore && a.Addr().IsGlobalUnicast() && !a.tentative {
				lines = append(lines, name+" "+a.String())
			}
		}
	}
	for _, r := range n.routes {
		if r.link != ignore {
			lines = append(lines, fmt.Sprintln(r.link, r.to, r.via, r.metric))
		}
	}
	slices.Sort(lines)
	return lines
}
