package tun

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// NextHops returns the IPv4 next hops of all routing tables, except those on the interface named own. An "onlink" next hop is
// outside all of the host's networks.
func NextHops(own string) (all []Use, err error) {
	routes, _, err := otherRoutes(netlink.FAMILY_V4, own)
	for _, r := range routes {
		all = appendUse(all, "next hop", r.Gw)
		for _, hop := range r.MultiPath {
			all = appendUse(all, "next hop", hop.Gw)
		}
	}
	return all, err
}

// OnLinkRoutes returns the destinations that the host reaches without a router, in all routing tables. It leaves out tunnels
// and other point-to-point interfaces, whose routes never name a router.
func OnLinkRoutes() (all []netip.Prefix, err error) {
	routes, _, err := otherRoutes(netlink.FAMILY_ALL, "")
	if err != nil {
		return nil, err
	}
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("list interfaces: %w", err)
	}
	shared := map[int]bool{}
	for _, i := range interfaces {
		shared[i.Index] = i.Flags&net.FlagBroadcast != 0
	}
	for _, r := range routes {
		if dst, ok := prefixOf(r.Dst); ok && isOnLink(r) && shared[r.LinkIndex] {
			all = append(all, dst)
		}
	}
	return all, nil
}

// LinkAround returns the interface whose subnet contains p, where neighbours would resolve p's addresses by ARP or neighbour
// discovery. It ignores tunnels, and returns the zero Link if there is no such interface.
func LinkAround(p netip.Prefix) (Link, error) {
	subnets, err := hostSubnets("")
	for _, s := range subnets {
		i, err := net.InterfaceByName(s.name)
		if err != nil || i.Flags&net.FlagBroadcast == 0 || s.address.Bits() > p.Bits() || !s.address.Contains(p.Addr()) {
			continue
		}
		all, _ := readSysctl("net/ipv4/conf/all/proxy_arp")
		own, _ := readSysctl("net/ipv4/conf/" + s.name + "/proxy_arp")
		return Link{Name: s.name, ProxyARP: p.Addr().Is4() && (all == "1" || own == "1")}, nil
	}
	return Link{}, err
}

func isOnLink(r netlink.Route) bool {
	return r.Type == unix.RTN_UNICAST && r.Gw == nil && r.Via == nil && len(r.MultiPath) == 0
}

// Peers returns the remote addresses in a prefix to which a TCP or UDP socket is connected. On error it returns a partial
// result: the kernel may lack the module tcp_diag or udp_diag.
func Peers(within netip.Prefix) (all []Use, err error) {
	for _, list := range []func(uint8) ([]*netlink.Socket, error){netlink.SocketDiagTCP, netlink.SocketDiagUDP} {
		for _, family := range []uint8{unix.AF_INET, unix.AF_INET6} { // IPv6 sockets carry IPv4, too
			sockets, failure := dumpAll(func() ([]*netlink.Socket, error) { return list(family) })
			if failure != nil {
				err = cmp.Or(err, fmt.Errorf("list connections: %w", failure))
			}
			for _, s := range sockets {
				peer := s.ID.Destination
				if s.State == netlink.TCP_ESTABLISHED && ipNet(within).Contains(peer) && !peer.Equal(s.ID.Source) {
					all = appendUse(all, "connected peer", peer)
				}
			}
		}
	}
	return all, err
}

// ReadHostUse returns the addresses that the host uses, from all routing tables and the connections that the kernel can list. It
// ignores the interface named own.
func ReadHostUse(own string) (h HostUse, err error) {
	routes, names, err := otherRoutes(netlink.FAMILY_ALL, own)
	h.Local = nameServers()
	for _, r := range routes {
		h.Local = appendUse(h.Local, "next hop", r.Gw)
		for _, hop := range r.MultiPath {
			h.Local = appendUse(h.Local, "next hop", hop.Gw)
		}
		dst, _ := prefixOf(r.Dst)
		if _, counts := routeOverlap(r, dst); !counts {
			continue
		}
		if u := (Use{dst, routeText(r, dst, names)}); isOnLink(r) || r.Type == unix.RTN_LOCAL {
			h.Local = append(h.Local, u)
		} else {
			h.Remote = append(h.Remote, u)
		}
	}
	for _, unspecified := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		peers, _ := Peers(netip.PrefixFrom(unspecified, 0))
		h.Peers = append(h.Peers, peers...)
	}
	return h, err
}
