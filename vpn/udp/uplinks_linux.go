package udp

import (
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"gatemesh/internal/loop"
	"gatemesh/internal/netmon"
)

// uplinks decides through which interface a reply leaves. Usually the host's routes do, so that replies follow a
// default route that moves, and the path may be asymmetric. A reply is bound to an interface in three cases:
//
//   - The datagram has arrived through a tunnel of this host. The routes may lead around the tunnel, to keep it out of
//     itself.
//   - The datagram has arrived in a VRF, whose routes apply only to bound datagrams.
//   - Several interfaces have a default route, and the datagram has arrived at one of them, for that interface's own
//     address. The provider or the VPN at another interface would drop the reply as forged.
type uplinks struct {
	current atomic.Pointer[bindings]
	monitor *netmon.Monitor // nil if the system cannot report changes
	g       errgroup.Group
}

// bindings lists the interfaces, by index, to which replies are bound.
type bindings struct {
	always   []int32 // tunnels, VRFs and their members
	bySource map[netip.Addr]int32
}

// followUplinks reads the host, and again after each change until the method close is called.
func followUplinks() *uplinks {
	u := new(uplinks)
	changed := make(chan struct{}, 1)
	u.monitor, _ = netmon.Subscribe(netmon.Network) // without netlink, the routes decide
	u.current.Store(readBindings())
	if u.monitor == nil {
		return u
	}
	u.g.Go(func() error {
		defer close(changed)
		u.monitor.Listen(func(e netmon.Event) {
			if !e.Remote.IsValid() {
				loop.Wake(changed)
			}
		})
		return nil
	})
	u.g.Go(func() error {
		for range changed {
			u.current.Store(readBindings())
		}
		return nil
	})
	return u
}

func (u *uplinks) close() {
	u.monitor.Close()
	_ = u.g.Wait() // the goroutines return no errors
}

// interfaceFor returns the index of the interface for datagrams to an endpoint, or 0 if the routes decide.
func (u *uplinks) interfaceFor(to *Endpoint) int32 {
	b := u.current.Load()
	if to.src.IsUnspecified() || slices.Contains(b.always, to.iface) || to.src.IsLinkLocalUnicast() ||
		(to.iface != 0 && b.bySource[to.src] == to.iface) {
		return to.iface
	}
	return 0
}

// readBindings ignores errors. A dump fails if the host changes meanwhile, and that change causes another call.
func readBindings() *bindings {
	b := &bindings{bySource: map[netip.Addr]int32{}}
	links, _ := netlink.LinkList()
	tunnels, vrfs := map[int]bool{}, map[int]bool{}
	for _, l := range links {
		tunnels[l.Attrs().Index] = l.Type() == "tuntap" || l.Type() == "wireguard"
		vrfs[l.Attrs().Index] = l.Type() == "vrf"
	}
	for _, l := range links {
		if a := l.Attrs(); tunnels[a.Index] || vrfs[a.Index] || vrfs[a.MasterIndex] {
			b.always = append(b.always, int32(a.Index))
		}
	}
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		defaults := defaultLinks(family, tunnels)
		if len(defaults) < 2 {
			continue
		}
		addresses, _ := netlink.AddrList(nil, family)
		for _, a := range addresses {
			if own, ok := netipx.FromStdIP(a.IP); ok && defaults[a.LinkIndex] {
				b.bySource[own] = int32(a.LinkIndex)
			}
		}
	}
	return b
}

// defaultLinks returns the interfaces that have a carrier and a default route in the main table. A tunnel's default
// route may also be in another table, or split into parts.
func defaultLinks(family int, tunnels map[int]bool) map[int]bool {
	links := map[int]bool{}
	_ = netlink.RouteListFilteredIter(family, &netlink.Route{Table: unix.RT_TABLE_UNSPEC},
		netlink.RT_FILTER_TABLE, func(r netlink.Route) bool {
			var bits int
			if r.Dst != nil {
				bits, _ = r.Dst.Mask.Size()
			}
			if r.Type != unix.RTN_UNICAST || bits > netmon.DefaultBits {
				return true
			}
			for _, hop := range append(r.MultiPath, &netlink.NexthopInfo{LinkIndex: r.LinkIndex, Flags: r.Flags}) {
				isDefault := tunnels[hop.LinkIndex] || (bits == 0 && r.Table == unix.RT_TABLE_MAIN)
				if isDefault && hop.LinkIndex != 0 && hop.Flags&(unix.RTNH_F_DEAD|unix.RTNH_F_LINKDOWN) == 0 {
					links[hop.LinkIndex] = true
				}
			}
			return true
		})
	return links
}
