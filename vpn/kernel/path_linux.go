package kernel

import (
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/host"
	"gatemesh/vpn/host/nft"
)

const (
	maxRouters    = 8  // maximum number of routers that Paths returns
	maxNeighbours = 3  // maximum number of neighbours per subnet
	maxSourceTry  = 16 // pool addresses to try when looking for a free source
)

// Paths returns paths along which the caller can send echo requests to verify that the host forwards device packets.
// Routed networks and sources without NAT are omitted, because their replies may go to another gateway. Paths must be
// called in the same network namespace as Open.
func (t *Dataplane) Paths(q PathQuery) ([]Path, error) {
	c, _ := t.applied()
	n, names, err := readOthers(c.Name)
	if err != nil {
		return nil, err
	}
	subnets, err := hostSubnets(c.Name)
	if err != nil {
		return nil, err
	}
	l := pathList{config: c, subnets: subnets, sources: map[bool]netip.Addr{}}
	for _, own := range c.Addresses {
		is4 := own.Addr().Is4()
		if l.sources[is4].IsValid() {
			continue
		}
		from := freeSource(own, c.Outside, q.Taken)
		l.sources[is4] = from
		if from.IsValid() {
			l.all = append(l.all, Path{Kind: ToInner, From: from, To: own.Addr(), Interface: c.Name})
		}
	}
	routers := 0
	for _, r := range n.Routers {
		if routers < maxRouters && l.add(ToRouter, r.Addr, names[r.Link]) {
			routers++
		}
	}
	for _, a := range q.Hosts {
		l.add(ToHost, a, routeOf(a).name)
	}
	for _, s := range subnets {
		l.addSubnet(s, q.Neighbours)
	}
	return l.all, nil
}

// ProbeSource returns a pool address from which to probe a destination, or the zero Addr if it finds none. taken
// reports whether a device has an address. ProbeSource must be called in the same network namespace as Open.
func (t *Dataplane) ProbeSource(to netip.Addr, taken func(netip.Addr) bool) netip.Addr {
	c, _ := t.applied()
	for _, own := range c.Addresses {
		if own.Addr().Is4() != to.Is4() {
			continue
		}
		if from := freeSource(own, c.Outside, taken); from.IsValid() {
			return from
		}
	}
	return netip.Addr{}
}

type pathList struct {
	config  Config
	subnets []subnet
	sources map[bool]netip.Addr // source address by family; the key is true for IPv4
	all     []Path
}

// add appends a path to the given address and reports whether it did. It skips duplicates, and addresses for which a
// device's packet would not leave the host through NAT.
func (l *pathList) add(kind PathKind, to netip.Addr, name string) bool {
	c := l.config
	from := l.sources[to.Is4()]
	if !from.IsValid() || !to.IsGlobalUnicast() {
		return false
	}
	inTunnel := withinAny(to, slices.Concat(c.Addresses, c.Masquerade, c.Networks.tunnelled())) &&
		!withinAny(to, c.Outside)
	withoutNAT := withinAny(to, c.Networks.Routed) || withinAny(from, c.Networks.NoNAT)
	duplicate := slices.ContainsFunc(l.all, func(p Path) bool { return p.To == to && p.Kind != ToSubnet })
	if inTunnel || withoutNAT || duplicate || routeOf(to).own {
		return false
	}
	p := Path{Kind: kind, From: from, To: to, Interface: name}
	onSubnet := func(s subnet) bool { return s.name == name && s.address.Contains(to) }
	if i := slices.IndexFunc(l.subnets, onSubnet); i >= 0 {
		p.Subnet = l.subnets[i].address.Masked()
	}
	l.all = append(l.all, p)
	return true
}

func (l *pathList) addSubnet(s subnet, neighbours []netip.Addr) {
	n := 0
	for _, p := range l.all { // neighbours that are probed as hosts count too, or each call would add more
		if p.Kind == ToHost && s.address.Contains(p.To) && slices.Contains(neighbours, p.To) {
			n++
		}
	}
	for _, a := range neighbours {
		// Policy routing may choose an interface other than the subnet's.
		if n < maxNeighbours && s.address.Contains(a) && l.add(ToNeighbour, a, routeOf(a).name) {
			n++
		}
	}
	other := s.address.Masked().Addr().Next()
	if other == s.address.Addr() {
		other = other.Next()
	}
	if from := l.sources[other.Is4()]; from.IsValid() && s.address.Contains(other) && !routeOf(other).own {
		l.all = append(l.all, Path{
			Kind:      ToSubnet,
			From:      from,
			To:        other,
			Interface: s.name,
			Subnet:    s.address.Masked(),
			Own:       s.address.Addr(),
		})
	}
}

// subnet is one of the host's addresses, with its prefix length.
type subnet struct {
	name    string // interface name
	address netip.Prefix
}

// hostSubnets returns the subnets of all interfaces that are up, except gateway tunnels and guest bridges.
func hostSubnets(tunnel string) (all []subnet, err error) {
	n, err := host.ReadLinks()
	addresses := n.Global()
	for _, l := range n.Links {
		a := l.Attrs()
		isUp := a.Flags&(net.FlagUp|net.FlagLoopback) == net.FlagUp
		if !isUp || a.Name == tunnel || a.Group == nft.GatewayGroup || guestBridge.MatchString(a.Name) {
			continue
		}
		for _, p := range addresses[a.Index] {
			all = append(all, subnet{a.Name, p})
		}
	}
	return all, err
}

// freeSource returns an unused address near the start of the given pool, or the zero Addr if it finds none. The result
// is usually the network address, which is never assigned to a device. With IPv6, and with IPv4 before Linux 5.14, the
// kernel reserves the network address for the host, so a later address is used.
func freeSource(own netip.Prefix, outside []netip.Prefix, taken func(netip.Addr) bool) netip.Addr {
	a := own.Masked().Addr()
	if a.Is6() {
		a = a.Next()
	}
	for range maxSourceTry {
		if own.Contains(a) && a != own.Addr() && !withinAny(a, outside) && !routeOf(a).own && !taken(a) {
			return a
		}
		a = a.Next()
	}
	return netip.Addr{}
}

// route is the result of a kernel route lookup.
type route struct {
	name  string // outgoing interface; "" if the packet is dropped
	own   bool   // delivered locally
	table int
}

// routeOf returns the route of a packet that the host sends.
func routeOf(to netip.Addr) route { return lookUpRoute(to, netip.Addr{}, "") }

// lookUpRoute is like `ip route get TO from FROM iif IN`. The source address may be zero. The input interface is "" for
// a locally generated packet.
func lookUpRoute(to, from netip.Addr, in string) route {
	found, err := netlink.RouteGetWithOptions(to.AsSlice(), &netlink.RouteGetOptions{SrcAddr: from.AsSlice(), Iif: in})
	if err != nil || len(found) == 0 {
		return route{}
	}
	r := route{table: found[0].Table}
	r.own = slices.Contains([]int{unix.RTN_LOCAL, unix.RTN_BROADCAST, unix.RTN_ANYCAST}, found[0].Type)
	link, err := netlink.LinkByIndex(found[0].LinkIndex)
	if err == nil && (r.own || found[0].Type == unix.RTN_UNICAST) {
		r.name = link.Attrs().Name
	}
	return r
}

// String describes the route as the end of a sentence that starts with "packets".
func (r route) String() string {
	switch {
	case r.name == "":
		return "have no route (`ip rule`, `ip route show table all`, rp_filter)"
	case r.table != unix.RT_TABLE_MAIN && r.table != 0:
		return fmt.Sprintf("are routed to %s by table %d (`ip rule`)", r.name, r.table)
	}
	return "are routed to " + r.name
}

// Explain returns the reason why the host's interfaces, routes or conntrack would drop the packets of a path or their
// replies, or "" if it finds none. It sends nothing and does not read the firewall.
func (t *Dataplane) Explain(p Path) string {
	tunnel := t.Status().Interface
	in := p.Interface
	if p.Kind == ToInner {
		in = ""
	} else if why := explainLink(p); why != "" {
		return why
	} else if there := lookUpRoute(p.To, p.From, tunnel); there.name != p.Interface {
		return fmt.Sprintf("packets of devices for %s %v", p.To, there)
	}
	if back := lookUpRoute(p.From, p.To, in); back.name != tunnel {
		return fmt.Sprintf("replies to devices %v", back)
	}
	count, _ := host.ReadSysctl("net/netfilter/nf_conntrack_count")
	if limit, err := host.ReadSysctl(host.ConntrackMax); err == nil && count == limit {
		return "the connection tracking table is full (net.netfilter.nf_conntrack_max)"
	}
	return ""
}

// explainLink is the part of Explain that checks the outgoing interface.
func explainLink(p Path) string {
	if p.Interface == "" {
		return fmt.Sprintf("the host has no route to %s", p.To)
	}
	if fault := (HostRoutes{}).LinkFault(p.Interface); fault != "" {
		return fault
	}
	key := "net/ipv4/conf/" + p.Interface + "/forwarding"
	if value, _ := host.ReadSysctl(key); value == "0" && p.To.Is4() {
		return fmt.Sprintf("forwarding is off on %s (%s)", p.Interface, strings.ReplaceAll(key, "/", "."))
	}
	return ""
}

func hostSections(h Status) []section {
	all := []section{{"routes", describeRoutes}, {"sysctl", describeSysctls}}
	if h.describeTable == nil {
		return all
	}
	return append(all,
		section{"the gateway's nft table", h.describeTable},
		section{
			"forward chains, and the gateway's rules in them",
			func() ([]string, error) { return nft.DescribeFirewall(h.Interface) },
		})
}

func describeRoutes() (lines []string, err error) {
	n, names, err := readOthers("")
	if n.Omitted.IPv4 || n.Omitted.IPv6 {
		lines = append(lines, "(most routes through routers are left out, because there are too many)")
	}
	for _, r := range n.Routes {
		if r.Table != unix.RT_TABLE_LOCAL {
			lines = append(lines, fmt.Sprintf("%s metric %d", routeText(r, host.PrefixOf(r.Dst), names), r.Priority))
		}
	}
	return lines, err
}

func describeSysctls() (lines []string, _ error) {
	values := host.ReadSysctls("kernel/osrelease", "net/ipv4/ping_group_range", "net/ipv6/conf/all/disable_ipv6",
		"net/core/rmem_max", "net/core/wmem_max", "net/netfilter/nf_conntrack_count", host.ConntrackMax)
	for _, key := range slices.Sorted(maps.Keys(values)) {
		lines = append(lines, strings.ReplaceAll(key, "/", " ")+" = "+values[key])
	}
	return lines, nil
}
