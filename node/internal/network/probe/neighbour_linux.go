package probe

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"gatemesh/internal/loop"
)

const neighbourTimeout = 500 * time.Millisecond

// Neighbours reports whether this host receives any packet on the interfaces that lead to the given addresses. To
// provoke a packet, it makes the kernel send ARP requests or neighbour solicitations to the next hops. If that is
// impossible (no privileges, or a link without neighbours), it returns true.
//
// If no addresses are given, it probes the default IPv4 router, if there is one. So even a gateway without devices can
// detect that it is cut off, and avoid taking a virtual address.
func Neighbours(ctx context.Context, toward []netip.Addr) bool {
	if len(toward) == 0 {
		toward = defaultRouters()
	}
	received := map[int]uint64{} // initial packet count by interface
	for _, a := range toward {
		routes, err := netlink.RouteGet(a.AsSlice())
		if err != nil || len(routes) == 0 {
			continue
		}
		index := routes[0].LinkIndex
		hop := routes[0].Gw
		if hop == nil {
			hop = a.AsSlice()
		}
		link, err := netlink.LinkByIndex(index)
		if err != nil || link.Attrs().Flags&net.FlagBroadcast == 0 || routes[0].Via != nil || !solicit(index, hop) {
			return true
		}
		if _, ok := received[index]; !ok {
			received[index] = packetsReceived(link)
		}
	}
	for pause := time.Millisecond; len(toward) > 0 && pause < neighbourTimeout; pause *= 2 {
		if loop.Sleep(ctx, pause) != nil {
			return false
		}
		for index, before := range received {
			if link, err := netlink.LinkByIndex(index); err == nil && packetsReceived(link) != before {
				return true
			}
		}
	}
	return len(toward) == 0
}

func defaultRouters() (routers []netip.Addr) {
	routes, _ := netlink.RouteListFiltered(netlink.FAMILY_V4, &netlink.Route{}, netlink.RT_FILTER_DST)
	for _, r := range routes {
		if a, ok := netip.AddrFromSlice(r.Gw); ok {
			routers = append(routers, a.Unmap())
		}
	}
	return routers
}

func packetsReceived(link netlink.Link) uint64 {
	if s := link.Attrs().Statistics; s != nil {
		return s.RxPackets
	}
	return 0
}

// solicit makes the kernel resolve a neighbour now, even if it is cached, and reports whether that worked.
func solicit(index int, hop net.IP) bool {
	known, err := netlink.NeighList(index, netlink.FAMILY_ALL)
	if err != nil {
		return false
	}
	n := netlink.Neigh{LinkIndex: index, IP: hop, Flags: netlink.NTF_USE}
	switch i := slices.IndexFunc(known, func(k netlink.Neigh) bool { return k.IP.Equal(hop) }); {
	case i < 0:
	case known[i].State&(netlink.NUD_PERMANENT|netlink.NUD_NOARP) != 0, known[i].Flags&netlink.NTF_EXT_LEARNED != 0:
		return false // the entry is static or managed externally
	case len(known[i].HardwareAddr) > 0:
		n = known[i]
		n.State = netlink.NUD_PROBE
	}
	return netlink.NeighSet(&n) == nil
}
