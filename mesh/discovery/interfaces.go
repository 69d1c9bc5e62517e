package discovery

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// interfaces lists the interfaces that are up and the host's addresses. It queries the system only twice, regardless of
// the number of interfaces.
func interfaces() (s []string) {
	list, _ := net.Interfaces() // on error the list is empty
	for _, i := range list {
		if i.Flags&net.FlagUp != 0 {
			s = append(s, fmt.Sprint(i.Index))
		}
	}
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		s = append(s, a.String())
	}
	return s
}

// link is an interface of the host with its addresses.
type link struct {
	net.Interface
	addrs   []netip.Addr
	subnets []netip.Prefix
}

// scope is where multicast DNS runs. It is not changed after it was built.
type scope struct {
	links []link       // the interfaces to use
	bound netip.Addr   // at which the mesh listens; zero for all addresses
	local []netip.Addr // of all interfaces of the host, with their zones
}

// linkOf returns the link on which a datagram has arrived, or false if that interface is not in use. The index is 0 on
// systems that do not report the interface, such as Windows. There the source address decides.
func (s scope) linkOf(index int, from netip.Addr) (link, bool) {
	for _, l := range s.links {
		onLink := from.Zone() == l.Name ||
			slices.ContainsFunc(l.subnets, func(p netip.Prefix) bool { return p.Contains(from) })
		if index == l.Index || (index == 0 && onLink) {
			return l, true
		}
	}
	return link{}, false
}

// inZone returns a with the given zone if a is a link-local IPv6 address.
func inZone(a netip.Addr, zone string) netip.Addr {
	if a.IsLinkLocalUnicast() {
		return a.WithZone(zone)
	}
	return a
}

// addrOn returns the address to announce on a link: IPv4 before IPv6, and within a family link-local addresses last.
// The result is zero if the link has no address.
func (s scope) addrOn(l link) netip.Addr {
	if s.bound.IsValid() || len(l.addrs) == 0 {
		return s.bound
	}
	rank := func(a netip.Addr) int {
		if a.IsLinkLocalUnicast() {
			return a.BitLen() + 1
		}
		return a.BitLen()
	}
	return slices.MinFunc(l.addrs, func(a, b netip.Addr) int { return rank(a) - rank(b) })
}

// Interfaces returns the names of the interfaces that m currently uses. If that is only the loopback interface, m finds
// only gateways on this host.
func (m MDNS) Interfaces() (names []string, err error) {
	s, err := m.scope()
	for _, i := range s.links {
		names = append(names, i.Name)
	}
	return names, err
}

// NeedsJoin reports whether this gateway is undiscoverable from other hosts on lan. That is the case if multicast DNS
// is off, or if it runs only on loopback although the mesh listens on other interfaces.
func NeedsJoin(lan LAN) bool {
	switch lan := lan.(type) {
	case Empty:
		return true
	case MDNS:
		s, _ := lan.scope() // on error there are no links
		return !s.bound.IsLoopback() &&
			!slices.ContainsFunc(s.links, func(l link) bool { return l.Flags&net.FlagLoopback == 0 })
	}
	return false
}

// scope reads the host's interfaces and resolves m.Host.
func (m MDNS) scope() (s scope, err error) {
	if m.Host != "" {
		a, err := net.ResolveUDPAddr("udp", net.JoinHostPort(m.Host, "0"))
		if err != nil {
			return s, fmt.Errorf("resolve mesh address: %w", err)
		}
		if ip := a.AddrPort().Addr().Unmap().WithZone(""); !ip.IsUnspecified() {
			s.bound = ip
		}
	}
	all, err := net.Interfaces()
	if err != nil {
		return s, fmt.Errorf("list interfaces: %w", err)
	}
	var links []link
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 {
			continue
		}
		l := link{Interface: i}
		addrs, _ := i.Addrs() // an interface that has vanished has no addresses
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil {
				l.addrs = append(l.addrs, p.Addr())
				l.subnets = append(l.subnets, p)
				s.local = append(s.local, inZone(p.Addr(), i.Name))
			}
		}
		links = append(links, l)
	}
	s.links = chooseInterfaces(links, s.bound, m.Public)
	return s, nil
}

// chooseInterfaces returns the permitted interfaces on which the mesh listens, or the loopback interface if there are
// none.
func chooseInterfaces(links []link, bound netip.Addr, public bool) (chosen []link) {
	var loopback []link
	for _, l := range links {
		switch {
		case l.Flags&net.FlagLoopback != 0:
			loopback = append(loopback, l)
		case len(l.addrs) == 0 || l.Flags&net.FlagMulticast == 0:
		case strings.HasPrefix(l.Name, "gatemesh"): // our own interface, which leads to devices
		case bound.IsValid() && !slices.Contains(l.addrs, bound):
		case public || !isPublicLink(l.addrs):
			chosen = append(chosen, l)
		}
	}
	if len(chosen) == 0 {
		return loopback
	}
	return chosen
}

// isPublicLink reports whether untrusted hosts may share the network of an interface with these addresses. If the
// interface has IPv4 addresses, its IPv6 addresses are ignored, because private LANs have global IPv6 addresses too.
// Without IPv4, a unique local address marks a private LAN.
func isPublicLink(addrs []netip.Addr) bool {
	var v4, v6 []netip.Addr
	for _, a := range addrs {
		switch {
		case !a.IsGlobalUnicast():
		case a.Is4():
			v4 = append(v4, a)
		default:
			v6 = append(v6, a)
		}
	}
	if len(v4) > 0 {
		return slices.ContainsFunc(v4, isPublic)
	}
	return slices.ContainsFunc(v6, isPublic) && !slices.ContainsFunc(v6, netip.Addr.IsPrivate)
}

// testRanges are for documentation and benchmarks, and exist only in labs (RFC 6890).
var testRanges = []netip.Prefix{
	netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("198.51.100.0/24"),
	netip.MustParsePrefix("203.0.113.0/24"),
	netip.MustParsePrefix("198.18.0.0/15"), netip.MustParsePrefix("2001:db8::/32"),
}

// isPublic reports whether a is a public address. That includes 100.64.0.0/10, which a provider's customers share (RFC
// 6598).
func isPublic(a netip.Addr) bool {
	return !a.IsPrivate() && !slices.ContainsFunc(testRanges, func(p netip.Prefix) bool { return p.Contains(a) })
}
