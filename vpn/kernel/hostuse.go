package kernel

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
)

// Use is an address range that the host itself needs to reach. Routing the range into the tunnel would make it
// unreachable for the host.
type Use struct {
	Prefix netip.Prefix
	Text   string // such as "name server 100.100.2.136"

	// Learned is set for a route that a routing daemon has installed. If other gateways announce the pool or a branch,
	// such a route leads to these gateways.
	Learned bool
}

// UseOf returns the Use for a single address. The first argument describes the address's role, such as "name server".
func UseOf(what string, a netip.Addr) Use {
	return Use{Prefix: netip.PrefixFrom(a, a.BitLen()), Text: what + " " + a.String()}
}

func (u Use) String() string { return u.Text }

// Interface is a network interface of the host, with the destinations that the host reaches through it.
type Interface struct {
	Name      string
	Addresses []netip.Prefix // global unicast addresses with their prefix lengths, the primary address first
	Routes    []netip.Prefix // default routes and global unicast destinations, from all routing tables
	Omitted   bool           // the host has too many routes to read, so Routes may be incomplete
	WireGuard bool           // the interface belongs to the kernel's WireGuard, or to a program like wireguard-go
}

// resolverFiles lists files in resolv.conf(5) format. If /etc/resolv.conf points to a stub resolver on loopback, one of
// the other files lists the upstream servers.
var resolverFiles = []string{
	"/etc/resolv.conf",
	"/run/systemd/resolve/resolv.conf",
	"/run/NetworkManager/no-stub-resolv.conf",
	"/run/dnsmasq/resolv.conf",
}

// NameServers returns the host's IPv4 name servers, except those on loopback. It skips files that it cannot read.
func NameServers() []Use {
	return slices.DeleteFunc(nameServers(), func(u Use) bool { return u.Prefix.Addr().Is6() })
}

func nameServers() (all []Use) {
	for _, path := range resolverFiles {
		if f, err := os.Open(path); err == nil {
			text, _ := io.ReadAll(io.LimitReader(f, 16<<10))
			f.Close()
			all = appendNameServers(all, string(text))
		}
	}
	return all
}

func appendNameServers(all []Use, conf string) []Use {
	for line := range strings.Lines(conf) {
		words := strings.Fields(line)
		if len(words) < 2 || words[0] != "nameserver" {
			continue
		}
		if a, err := netip.ParseAddr(words[1]); err == nil {
			all = appendUse(all, "name server", a.AsSlice())
		}
	}
	return all
}

// appendUse appends a Use for ip, unless it is a duplicate or not a global unicast address.
func appendUse(all []Use, what string, ip []byte) []Use {
	a, _ := netip.AddrFromSlice(ip)
	a = a.Unmap()
	if !a.IsGlobalUnicast() || slices.Contains(all, UseOf(what, a)) {
		return all
	}
	return append(all, UseOf(what, a))
}

// subtract returns the shortest list of prefixes that covers p minus the holes. p must have no host bits set.
func subtract(p netip.Prefix, holes []netip.Prefix) []netip.Prefix {
	var within []netip.Prefix
	for _, h := range holes {
		if !h.Overlaps(p) {
			continue
		}
		if h.Bits() <= p.Bits() {
			return nil
		}
		within = append(within, h)
	}
	if len(within) == 0 {
		return []netip.Prefix{p}
	}
	b := p.Addr().AsSlice()
	b[p.Bits()/8] |= 0x80 >> (p.Bits() % 8)
	upper, _ := netip.AddrFromSlice(b)
	return append(subtract(netip.PrefixFrom(p.Addr(), p.Bits()+1), within),
		subtract(netip.PrefixFrom(upper, p.Bits()+1), within)...)
}

// maxDescribed limits the lines per section of Describe: a router may have a million routes.
const maxDescribed = 1000

// section is one section of Describe's output: a title and the function that reads its lines.
type section struct {
	title string
	read  func() ([]string, error)
}

// Describe returns a human-readable report of the host's interfaces and, on Linux, its kernel version, routes and
// forwarding settings. If h comes from a Dataplane, it adds the gateway's own firewall rules. Read errors appear in the
// text.
func Describe(h Status) string {
	var b strings.Builder
	for _, s := range append([]section{{"interfaces", describeInterfaces}}, hostSections(h)...) {
		lines, err := s.read()
		if more := len(lines) - maxDescribed; more > 0 {
			lines = append(lines[:maxDescribed], fmt.Sprintf("and %d more", more))
		}
		if err != nil {
			lines = append(lines, "error: "+err.Error())
		}
		fmt.Fprintf(&b, "# %s\n%s\n\n", s.title, strings.Join(lines, "\n"))
	}
	return b.String()
}

func describeInterfaces() (lines []string, err error) {
	all, err := net.Interfaces()
	for _, i := range all[:min(len(all), maxDescribed)] {
		addresses, _ := i.Addrs() // fails if the interface was just removed
		lines = append(lines, fmt.Sprintf("%s mtu %d %s %s", i.Name, i.MTU, i.Flags, addresses))
	}
	return lines, err
}
