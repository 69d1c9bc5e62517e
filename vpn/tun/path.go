package tun

import "net/netip"

// Path is a route that device packets take through the host, with a destination to probe.
type Path struct {
	Kind      PathKind
	From      netip.Addr // an unused pool address
	To        netip.Addr
	Interface string       // outgoing interface for To; "" if there is no route
	Subnet    netip.Prefix // Interface's subnet that contains To; zero if To is not on-link
	Own       netip.Addr   // for ToSubnet: the host's address in Subnet
}

// PathKind is the kind of a Path's destination.
type PathKind uint8

// The kinds of a Path.
const (
	ToInner     PathKind = iota // the gateway's own address in the tunnel
	ToRouter                    // a next hop of the host
	ToNeighbour                 // one of PathQuery.Neighbours
	ToHost                      // one of PathQuery.Hosts
	ToSubnet                    // an arbitrary on-link address, only for [Kernel.Explain]; never send to it
)

// PathQuery lists candidate addresses that may answer an echo request.
type PathQuery struct {
	Neighbours []netip.Addr          // used only if on-link
	Hosts      []netip.Addr          // used whether on-link or not
	Taken      func(netip.Addr) bool // reports whether an address is assigned to a device
}
