package host

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"gatemesh/internal/netmon"
	"gatemesh/internal/prefixmap"
	"gatemesh/vpn/host/nft"
)

// Network is a snapshot of the host's interfaces, addresses, and the routes of all tables.
type Network struct {
	Links     []netlink.Link
	Addresses []netlink.Addr
	Routes    []netlink.Route // see ReadNetwork
	Routers   []Router        // the next hops of all routes, even of those that Routes leaves out
	Omitted   Omission
}

// Router is a next hop.
type Router struct {
	Addr netip.Addr
	Link int // index of the interface
}

// Omission describes the routes that a Network leaves out. The zero value stands for none.
type Omission struct {
	IPv4, IPv6 bool // routes of that family are left out
	watched    *prefixmap.Set
}

// Covers reports whether a notification is about a route that is left out, and so does not change the Network.
func (o Omission) Covers(e netmon.Event) bool {
	return e.Remote.IsValid() && o.covers(e.Remote, e.Table)
}

// covers is like Covers, for a remote route.
func (o Omission) covers(dst netip.Prefix, table int) bool {
	return ((o.IPv4 && dst.Addr().Is4()) || (o.IPv6 && dst.Addr().Is6())) && !isInterfaceTable(table) &&
		!o.watched.Overlaps(dst)
}

// maxRemoteRoutes is the number of remote routes of a family beyond which a Network leaves them out.
const maxRemoteRoutes = 1000

// ReadNetwork reads the calling thread's network namespace. It needs no privileges.
//
// A host that runs a routing daemon may have a million routes, some of which change every second. If a family has more
// than maxRemoteRoutes remote routes (see [netmon.IsRemote]), Network.Routes has only those of them that overlap a
// watched prefix. The routes are read and not mirrored, because Linux removes IPv4 routes without a notification when a
// link goes down.
func ReadNetwork(watched ...netip.Prefix) (n Network, err error) {
	if n, err = ReadLinks(); err != nil {
		return n, err
	}
	n.Omitted.watched = new(prefixmap.Set)
	for _, p := range watched {
		n.Omitted.watched.Insert(p)
	}
	n.Routes, err = Dump("routes", n.readRoutes)
	return n, err
}

// readRoutes returns Network.Routes, and sets n.Routers and n.Omitted. It never holds all routes in memory.
func (n *Network) readRoutes() (routes []netlink.Route, err error) {
	isOmitted := func(o Omission, r netlink.Route) bool {
		dst := PrefixOf(r.Dst)
		return netmon.IsRemote(dst, r.Table, r.Type, r.LinkIndex != 0 && r.Gw == nil && r.Via == nil) &&
			o.covers(dst, r.Table)
	}
	known := map[Router]bool{}
	counts := map[int]int{} // of the routes that may be left out, by family
	everything := Omission{IPv4: true, IPv6: true, watched: n.Omitted.watched}
	n.Routers = nil
	addRouter := func(ip net.IP, link int) {
		if a, ok := netipx.FromStdIP(ip); ok && !known[Router{a, link}] {
			known[Router{a, link}] = true
			n.Routers = append(n.Routers, Router{a, link})
		}
	}
	err = netlink.RouteListFilteredIter(netlink.FAMILY_ALL, &netlink.Route{Table: unix.RT_TABLE_UNSPEC},
		netlink.RT_FILTER_TABLE, func(r netlink.Route) bool {
			addRouter(r.Gw, r.LinkIndex)
			for _, hop := range r.MultiPath {
				addRouter(hop.Gw, hop.LinkIndex)
			}
			if isOmitted(everything, r) {
				counts[r.Family]++
				if counts[r.Family] > maxRemoteRoutes {
					return true
				}
			}
			routes = append(routes, r)
			return true
		})
	n.Omitted.IPv4 = counts[netlink.FAMILY_V4] > maxRemoteRoutes
	n.Omitted.IPv6 = counts[netlink.FAMILY_V6] > maxRemoteRoutes
	return slices.DeleteFunc(routes, func(r netlink.Route) bool { return isOmitted(n.Omitted, r) }), err
}

// ReadLinks is like ReadNetwork, but omits the routes.
func ReadLinks() (n Network, err error) {
	if n.Links, err = Dump("interfaces", netlink.LinkList); err != nil {
		return n, err
	}
	n.Addresses, err = Dump("addresses", func() ([]netlink.Addr, error) {
		return netlink.AddrList(nil, netlink.FAMILY_ALL)
	})
	return n, err
}

// Dump calls list, and retries if a concurrent change interrupted the netlink dump. what names the objects in an error.
func Dump[T any](what string, list func() ([]T, error)) (all []T, err error) {
	for range 10 {
		if all, err = list(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	if err != nil {
		return all, fmt.Errorf("list %s: %w", what, err)
	}
	return all, nil
}

// Names maps the index of each interface to its name.
func (n Network) Names() map[int]string {
	names := make(map[int]string, len(n.Links))
	for _, l := range n.Links {
		names[l.Attrs().Index] = l.Attrs().Name
	}
	return names
}

// Bridges returns the names of the bridges.
func (n Network) Bridges() (names []string) {
	for _, l := range n.Links {
		if l.Type() == "bridge" {
			names = append(names, l.Attrs().Name)
		}
	}
	return names
}

// Global returns the global unicast addresses, with their prefix lengths, by interface index.
func (n Network) Global() map[int][]netip.Prefix {
	all := map[int][]netip.Prefix{}
	for _, a := range n.Addresses {
		if p := PrefixOf(a.IPNet); p.Addr().IsGlobalUnicast() {
			all[a.LinkIndex] = append(all[a.LinkIndex], p)
		}
	}
	return all
}

// Attachment is an interface that is up and has a global unicast address of a family.
type Attachment struct {
	Link   string `json:"link"`
	Family string `json:"family"` // see nft.Family.Name
}

// Attached returns all attachments.
func (n Network) Attached() (all []Attachment) {
	addresses := n.Global()
	for _, l := range n.Links {
		link := l.Attrs()
		for _, f := range nft.Families {
			if link.Flags&net.FlagUp != 0 && len(f.Select(addresses[link.Index])) > 0 {
				all = append(all, Attachment{link.Name, f.Name})
			}
		}
	}
	return all
}

// PrefixOf converts an address or a destination of package netlink. It returns the zero Prefix for nil.
func PrefixOf(n *net.IPNet) netip.Prefix {
	if n == nil {
		return netip.Prefix{}
	}
	a, _ := netip.AddrFromSlice(n.IP)
	ones, _ := n.Mask.Size()
	if len(n.Mask) == net.IPv4len {
		a = a.Unmap()
	}
	return netip.PrefixFrom(a, ones)
}
