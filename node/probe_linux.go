package node

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"gatemesh/node/loop"
)

const probeTimeout = 500 * time.Millisecond

// probeNetwork reports whether this host receives anything on the interfaces that lead to some addresses. So that there
// is something to receive, the kernel asks the next hops by ARP or neighbour solicitation. Where it cannot be made to ask,
// for lack of privileges or on a link without neighbours, the answer is true. Without addresses it asks
// the default IPv4 router, if there is one: a deaf gateway without devices must not take a virtual address.
func probeNetwork(ctx context.Context, toward []netip.Addr) bool {
	if len(toward) == 0 {
		toward = defaultRouters()
	}
	received := map[int]uint64{} // packets so far, by interface
	for _, a := range toward {
		routes, err := netlink.RouteGet(a.AsSlice())
		if err != nil || len(routes) == 0 {
			continue
		}
		index, hop := routes[0].LinkIndex, routes[0].Gw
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
	for pause := time.Millisecond; len(toward) > 0 && pause < probeTimeout; pause *= 2 {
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

// solicit has the kernel ask for a neighbour now, even if it knows the answer, and reports whether it does.
func solicit(index int, hop net.IP) bool {
	known, err := netlink.NeighList(index, netlink.FAMILY_ALL)
	if err != nil {
		return false
	}
	n := netlink.Neigh{LinkIndex: index, IP: hop, Flags: netlink.NTF_USE}
	switch i := slices.IndexFunc(known, func(k netlink.Neigh) bool { return k.IP.Equal(hop) }); {
	case i < 0:
	case known[i].State&(netlink.NUD_PERMANENT|netlink.NUD_NOARP) != 0, known[i].Flags&netlink.NTF_EXT_LEARNED != 0:
		return false // somebody else keeps the entry
	case len(known[i].HardwareAddr) > 0:
		n = known[i]
		n.State = netlink.NUD_PROBE
	}
	return netlink.NeighSet(&n) == nil
}
