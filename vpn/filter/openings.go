package filter

import (
	"net/netip"
	"slices"
)

// Opening is a range of destination ports on which new flows are allowed for the same reason. For ICMP it is the full
// range.
type Opening struct {
	Ports
	Decision
}

// Openings returns a function that lists the ICMP, TCP and UDP ports on which [Filter.Explain] allows a new flow
// between two addresses, in ascending order. It includes the ports that only a missing login blocks; see
// Decision.Locked. Addresses of the same class share a result, which the caller must not modify. The function is not
// safe for concurrent use.
func (f *Filter) Openings() func(src, dst netip.Addr) []Opening {
	type pair struct {
		src, dst *class
		addr     netip.Addr // set if the verdict depends on the destination address, and not only on its class
	}
	known := map[pair][]Opening{}
	starts := map[uint8][]uint16{ICMP: {0}, TCP: f.spanStarts(TCP), UDP: f.spanStarts(UDP)}
	hasPage := map[netip.Addr]bool{}
	for page := range f.pages {
		hasPage[page.Addr()] = true
	}
	return func(src, dst netip.Addr) []Opening {
		key := pair{src: f.classOf(src.Unmap()), dst: f.classOf(dst.Unmap())}
		if key.dst.traits&special != 0 || hasPage[dst] {
			key.addr = dst
		}
		all, ok := known[key]
		if !ok {
			for _, protocol := range []uint8{ICMP, TCP, UDP} {
				all = append(all, f.openings(src, dst, protocol, starts[protocol])...)
			}
			known[key] = all
		}
		return all
	}
}

// WellKnownPrefixes returns the prefixes at which verdicts may change in any policy. The internet consists of the first
// result without the other two. The second result holds the private ranges, and the third the ranges with special
// meanings, such as loopback, link-local and multicast addresses.
func WellKnownPrefixes() (internet, privateUse, specialUse []netip.Prefix) {
	return slices.Clone(public), prefixes("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"),
		slices.Concat(prefixes("192.0.0.0/24", "240.0.0.0/4"), anyHost, linkLocal, loopback, metadata, nat64)
}

// spanStarts returns the ports at which a verdict may differ from the verdict for the previous port, in ascending
// order.
func (f *Filter) spanStarts(protocol uint8) []uint16 {
	starts := []uint16{0, dnsPort, dnsPort + 1}
	for _, port := range f.guardedPorts {
		starts = append(starts, port, port+1) // 65535 wraps to 0
	}
	for page := range f.pages {
		starts = append(starts, page.Port(), page.Port()+1)
	}
	if r := f.protocols[protocol]; r != nil {
		for port := 1; port < len(r.span); port++ {
			if r.span[port] != r.span[port-1] {
				starts = append(starts, uint16(port))
			}
		}
	}
	slices.Sort(starts)
	return slices.Compact(starts)
}

// openings evaluates the first port of each span, and joins adjacent spans that have the same decision.
func (f *Filter) openings(src, dst netip.Addr, protocol uint8, starts []uint16) (all []Opening) {
	var previous Decision
	for i, first := range starts {
		last := starts[(i+1)%len(starts)] - 1 // the first span starts at 0, so the last span ends at 65535
		d := f.Explain(src, dst, protocol, first)
		switch {
		case !d.Allowed && !d.Locked:
		case d == previous:
			all[len(all)-1].Last = last
		default:
			all = append(all, Opening{Ports{protocol, first, last}, d})
		}
		previous = d
	}
	return all
}
