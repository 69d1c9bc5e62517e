package tun

import "net/netip"

// Path is a way that the packets of devices take through the host, and an address at its end.
type Path struct {
	Kind      PathKind
	From      netip.Addr // an address of the pool that no device has
	To        netip.Addr
	Interface string       // by which the host reaches To; "": it has no route there
	Subnet    netip.Prefix // of Interface, in which To lies; zero: To is not on a link of the host
	Own       netip.Addr   // of ToSubnet: the host's address there
}

// PathKind says what lies at the end of a Path.
type PathKind uint8

// The kinds of a Path.
const (
	ToInner     PathKind = iota // the gateway's own address in the tunnel
	ToRouter                    // a next hop of the host
	ToNeighbour                 // one of PathQuery.Neighbours
	ToHost                      // one of PathQuery.Hosts
	ToSubnet                    // any address on a link of the host, for [Kernel.Explain]; nothing may be sent there
)

// PathQuery names addresses that may answer an echo request.
type PathQuery struct {
	Neighbours []netip.Addr          // count only if they are on a link of the host
	Hosts      []netip.Addr          // count wherever they are
	Taken      func(netip.Addr) bool // reports whether a device has an address
}
