package discovery

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// link is an interface of the host with its addresses.
type link struct {
	net.Interface
	addrs []netip.Addr
}

// Interfaces returns the names of the interfaces that m currently uses. If that is only the loopback interface, m finds only
// gateways on this host.
func (m MDNS) Interfaces() (names []string, err error) {
	chosen, _, err := m.interfaces()
	for _, i := range chosen {
		names = append(names, i.Name)
	}
	return names, err
}

// NeedsJoin reports whether gateways on other hosts cannot discover this gateway on lan, because multicast DNS is off, or runs
// only on loopback although the mesh listens on other interfaces.
func NeedsJoin(lan LAN) bool {
	switch lan := lan.(type) {
	case Empty:
		return true
	case MDNS:
		chosen, bound, _ := lan.interfaces() // on error, chosen is empty
		return !bound.IsLoopback() && !slices.ContainsFunc(chosen, func(i net.Interface) bool { return i.Flags&net.FlagLoopback == 0 })
	}
	return false
}

// interfaces returns the interfaces to use and the address of m.Host, which is zero if the mesh listens on all addresses.
func (m MDNS) interfaces() (chosen []net.Interface, bound netip.Addr, err error) {
	if m.Host != "" {
		a, err := net.ResolveUDPAddr("udp", net.JoinHostPort(m.Host, "0"))
		if err != nil {
			return nil, bound, fmt.Errorf("resolve mesh address: %w", err)
		}
		if ip := a.AddrPort().Addr().Unmap().WithZone(""); !ip.IsUnspecified() {
			bound = ip
		}
	}
	all, err := net.Interfaces()
	if err != nil {
		return nil, bound, fmt.Errorf("list interfaces: %w", err)
	}
	var links []link
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 {
			continue
		}
		l := link{Interface: i}
		addrs, _ := i.Addrs() // an interface that has vanished has none
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil {
				l.addrs = append(l.addrs, p.Addr())
			}
		}
		links = append(links, l)
	}
	return chooseInterfaces(links, bound, m.Public), bound, nil
}

// chooseInterfaces returns the permitted interfaces on which the mesh listens, or the loopback interface if there are none.
func chooseInterfaces(links []link, bound netip.Addr, public bool) (chosen []net.Interface) {
	var loopback []net.Interface
	for _, l := range links {
		switch {
		case l.Flags&net.FlagLoopback != 0:
			loopback = append(loopback, l.Interface)
		case len(l.addrs) == 0 || l.Flags&net.FlagMulticast == 0:
		case strings.HasPrefix(l.Name, "gatemesh"): // leads to devices
		case bound.IsValid() && !slices.Contains(l.addrs, bound):
		case public || !isPublicLink(l.addrs):
			chosen = append(chosen, l.Interface)
		}
	}
	if len(chosen) == 0 {
		return loopback
	}
	return chosen
}

// isPublicLink reports whether untrusted hosts may share the network of an interface with these addresses. If there are IPv4
// addresses, only they count, because private LANs have global IPv6 addresses too. Without IPv4, a unique local address marks a
// private LAN.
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
	netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("198.51.100.0/24"), netip.MustParsePrefix("203.0.113.0/24"),
	netip.MustParsePrefix("198.18.0.0/15"), netip.MustParsePrefix("2001:db8::/32"),
}

// isPublic reports whether a is a public address. That includes 100.64.0.0/10, which a provider's customers share (RFC 6598).
func isPublic(a netip.Addr) bool {
	return !a.IsPrivate() && !slices.ContainsFunc(testRanges, func(p netip.Prefix) bool { return p.Contains(a) })
}
