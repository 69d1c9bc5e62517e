package kernel

import (
	"context"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"gatemesh/internal/loop"
	"gatemesh/internal/netmon"
	"gatemesh/vpn/host/nft"
)

// Watch signals changed when it has begun to watch, and after each change of a route or link, until ctx ends.
func (HostRoutes) Watch(ctx context.Context, changed chan<- struct{}) error {
	m, err := netmon.Subscribe(netmon.Network)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, m.Close)
	loop.Wake(changed)
	m.Listen(func(netmon.Event) { loop.Wake(changed) })
	return nil
}

// RouteTo returns the route to a prefix, unless it leads into a gateway's tunnel. It looks up a few addresses, and
// prefers a route that covers the whole prefix: a part may belong to something else, such as a bridge for containers.
func (HostRoutes) RouteTo(p netip.Prefix) (partial Route) {
	for _, a := range samplesOf(p) {
		r, bits := matchRoute(a)
		if r.Interface != "" && (r.Default || bits <= p.Bits()) {
			return r
		}
		if partial.Interface == "" {
			partial = r
		}
	}
	return partial
}

// samplesOf returns addresses in the middle, at the start and at the end of a prefix.
func samplesOf(p netip.Prefix) []netip.Addr {
	if p.Addr().BitLen()-p.Bits() < 2 {
		return []netip.Addr{p.Addr()}
	}
	middle := netipx.PrefixLastIP(netip.PrefixFrom(p.Addr(), p.Bits()+1))
	if p.Bits() == 0 { // its ends are loopback, multicast or reserved
		return []netip.Addr{middle.Next().Next()}
	}
	return []netip.Addr{middle, p.Addr().Next(), netipx.PrefixLastIP(p).Prev()}
}

// matchRoute returns the route to an address, and the length of the route's prefix.
func matchRoute(to netip.Addr) (r Route, bits int) {
	found, err := netlink.RouteGetWithOptions(to.AsSlice(), &netlink.RouteGetOptions{FIBMatch: true})
	if err != nil || len(found) == 0 {
		return Route{}, 0
	}
	index := found[0].LinkIndex
	for _, hop := range found[0].MultiPath {
		if index == 0 || hop.Flags&(unix.RTNH_F_DEAD|unix.RTNH_F_LINKDOWN) == 0 {
			index = hop.LinkIndex
		}
	}
	link, err := netlink.LinkByIndex(index)
	if err != nil || link.Attrs().Group == nft.GatewayGroup {
		return Route{}, 0
	}
	if dst := found[0].Dst; dst != nil {
		bits, _ = dst.Mask.Size()
	}
	return Route{Interface: link.Attrs().Name, Default: bits <= netmon.DefaultBits}, bits
}

// LinkFault says why an interface cannot send, as in "eth1 has no carrier". It returns "" if the interface can send.
func (HostRoutes) LinkFault(name string) string {
	link, err := netlink.LinkByName(name)
	switch {
	case err != nil:
		return name + " is gone"
	case link.Attrs().Flags&net.FlagUp == 0:
		return name + " is down"
	case link.Attrs().RawFlags&unix.IFF_LOWER_UP == 0:
		return name + " has no carrier"
	}
	return ""
}
