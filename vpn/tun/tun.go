// Package tun is where the packets of devices leave a gateway: by an interface of the kernel, with routes, forwarding
// and NAT (Linux, as root), or by sockets of this process, for TCP, UDP and echo (anywhere, without privileges).
//
//	devices ◄─► gateway ◄─► Kernel    ◄─► routes, nft ◄─► networks of the host
//	devices ◄─► gateway ◄─► Userspace ◄─► sockets     ◄─► networks of the host
//
// Both are a tun.Device of the wireguard module. A Kernel is also a [MultiQueue]: it exchanges super-packets, up to 64
// KB that stand for many packets of one flow. [BatchWriter] merges packets into them, [Splitter] takes them apart.
package tun

import (
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"regexp"
	"slices"
)

// DefaultMTU leaves room for IPv6, UDP and WireGuard in packets of 1500 bytes.
const DefaultMTU = 1420

// DefaultName lets the kernel choose the number: gatemesh0, gatemesh1, …
const DefaultName = "gatemesh%d"

var (
	// ErrNoPermission is wrapped by Open's errors if this process may not create an interface or change forwarding: it
	// lacks CAP_NET_ADMIN, has no access to /dev/net/tun, or /proc/sys is read-only.
	ErrNoPermission = errors.New("no permission to create a network interface")

	// ErrUnsupported is wrapped by Open's errors if this system is not Linux or its kernel lacks a part of nftables.
	ErrUnsupported = errors.New("no kernel data plane on this system")
)

// Forwarding says whether the host forwards packets that neither come from the tunnel nor go into it.
type Forwarding string

// The values of Forwarding. All permit forwarded ports, and the bridges of Docker, Podman, libvirt, LXC and Incus.
const (
	ForwardAuto   Forwarding = "auto"   // only if it did before a gateway switched forwarding on; by address family
	ForwardTunnel Forwarding = "tunnel" // no, even if it did before
	ForwardAll    Forwarding = "all"    // yes, as far as its own firewall permits
)

// Validate returns an error unless m is one of the constants.
func (m Forwarding) Validate() error {
	if m != ForwardAuto && m != ForwardTunnel && m != ForwardAll {
		return fmt.Errorf("there is no forwarding mode %q", m)
	}
	return nil
}

// Config is what Open needs.
type Config struct {
	// Name of the interface, at most 15 characters of A-Z a-z 0-9 _ - and dot;
	// a %d in it is replaced by the first free number. Empty: DefaultName.
	Name string

	// MTU of the interface in bytes. 0: 1420. With IPv6 at least 1280.
	MTU int

	// Addresses are the gateway's inner addresses with the prefix length of their pool, to which the kernel adds a
	// route. An address family without an address and without a masqueraded prefix is not forwarded.
	Addresses []netip.Prefix

	// Masquerade are the sources whose packets leave other interfaces with the host's own address (NAT). Empty: none;
	// the LAN needs a route back. They are routed to the interface, also if it has no address in them.
	Masquerade []netip.Prefix

	// Outside are IPv4 ranges that the routes to the pools leave out, so that the host reaches them as it would without
	// the interface, also after its own routes have changed. Packets from the interface with such a source are dropped.
	Outside []netip.Prefix

	// Networks are those behind devices, and those that are not masqueraded.
	Networks Networks

	// Port is the gateway's UDP port. Its datagrams are routed past the interface if their peer is in a branch. 0: none.
	Port uint16

	// Forwarding limits what else the host forwards. Empty: ForwardAuto.
	Forwarding Forwarding

	// OpenFirewall permits rules in the host's own firewall, where it would drop packets from the interface or the
	// replies to them. Close removes them.
	OpenFirewall bool

	// StateDir is an existing directory for tun.json, the record of changes to the host. Empty: there is no record, and
	// the changes of a killed gateway stay until the next boot.
	StateDir string

	// Log receives warnings. nil: none.
	Log *slog.Logger
}

// Host is how far the host of a Kernel carries the packets of devices.
type Host struct {
	Interface string
	Fault     error // why the set-up cannot be kept; nil: it is in place
	BypassErr error // why the datagrams of Config.Port may take the wrong way to a branch's addresses

	TunnelOnly []string // "IPv4", "IPv6": the families that are forwarded for the tunnel only; read only

	RuleTexts map[string]string // of the gateway's nft table, by the comment of each rule; read only

	IPv6Disabled bool
	NoIPv6Route  bool // to the internet

	OpenFirewall bool     // as configured
	Blocking     []string // see [BlockingChains]; read only
	Blocking4    []string // those of Blocking that block IPv4; read only
	Blocking6    []string // those that block IPv6; read only
	Stateful     []string // chains that would block routed networks, whose flows are not tracked; read only
	FirewallErr  error    // why the firewall could not be read or opened
}

// withDefaults returns c with defaults, checked.
func (c Config) withDefaults() (Config, error) {
	if c.Name == "" {
		c.Name = DefaultName
	}
	if c.MTU == 0 {
		c.MTU = DefaultMTU
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Forwarding == "" {
		c.Forwarding = ForwardAuto
	}
	if err := c.Forwarding.Validate(); err != nil {
		return c, err
	}
	if len(c.Name) > 15 || !validName.MatchString(c.Name) {
		return c, fmt.Errorf("interface name %q: want at most 15 of A-Z a-z 0-9 _ - and dot", c.Name)
	}
	least := 576 // RFC 791: what every IPv4 host takes
	for _, p := range slices.Concat(c.Addresses, c.Masquerade) {
		if !p.IsValid() || p.Addr().Is4In6() {
			return c, errors.New("invalid prefix among the interface's addresses or masqueraded sources")
		}
		if p.Addr().Is6() {
			least = 1280 // RFC 8200 section 5
		}
	}
	if c.MTU < least || c.MTU > 65535 {
		return c, fmt.Errorf("MTU %d: want %d to 65535", c.MTU, least)
	}
	return c, nil
}

// family reports whether c has an address or a masqueraded source of the family.
func (c Config) family(is func(netip.Addr) bool) bool {
	for _, p := range slices.Concat(c.Addresses, c.Masquerade) {
		if is(p.Addr()) {
			return true
		}
	}
	return false
}

// withoutIPv6 returns c with IPv4 only.
func (c Config) withoutIPv6() Config {
	is6 := func(p netip.Prefix) bool { return p.Addr().Is6() }
	c.Addresses = slices.DeleteFunc(slices.Clone(c.Addresses), is6)
	c.Masquerade = slices.DeleteFunc(slices.Clone(c.Masquerade), is6)
	c.Networks.Branches = ofFamily(c.Networks.Branches, netip.Addr.Is4)
	return c
}

// validName is stricter than the kernel: an interface's name also stands in nft
// rules and in paths below /proc/sys.
var validName = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_.-]*(%d)?[A-Za-z0-9_.-]*$`)
