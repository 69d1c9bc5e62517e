package host

import (
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/host/nft"
)

// Planner computes the plan for a state of the host. It is called for each check and each cleanup, and must not change anything.
type Planner func(State) Plan

// Plan is everything that the owner needs of the host. The zero value of a field asks for nothing.
type Plan struct {
	MTU         int    // of the interface, in bytes
	Group       uint32 // link group of the interface
	NoLinkLocal bool   // the interface gets no IPv6 link-local address

	// Table is the owner's table. Its name is taken from Config.Table.
	Table nft.Table

	// Translated are the sources that Table translates. Their flows that began without the table are deleted, because the kernel
	// decides on NAT at a flow's first packet.
	Translated []netip.Prefix

	// Sysctls maps kernel settings, as paths below /proc/sys, to their values. They are written only while Table is in place.
	// Settings that the kernel lacks are skipped. The side effects of a [ForwardingKey] need not be listed.
	Sysctls map[string]string

	// Unrecorded are keys of Sysctls that are written, but never undone.
	Unrecorded []string

	// Guarded undoes Sysctls while Table cannot be kept in place.
	Guarded bool

	// Addresses of the interface. Addresses that other programs have added stay.
	Addresses []netip.Prefix

	// Rules is a subset of Config.Rules.
	Rules []PolicyRule

	// LoosePathFilter changes the interface's rp_filter from strict to loose.
	LoosePathFilter bool

	// Routes are either routes to the interface in the main table, or the whole content of a table of Config.Rules.
	Routes []Route

	// RoutesNeed is a key of Sysctls. If it is set, Routes are withdrawn while that setting or Table is missing.
	RoutesNeed string

	// Firewall lists sources that get accept rules in the host's own firewall.
	Firewall *nft.Opening

	// Optional parts may fail. Their errors appear only in Result.Errors.
	Optional []Part

	Lasting Lasting
}

// Part names a part of a plan. The constants are in the order in which the parts are applied.
type Part string

// The parts of a plan.
const (
	PartInterface Part = "interface"
	PartTable     Part = "nft table"
	PartSysctls   Part = "forwarding"
	PartAddresses Part = "addresses"
	PartPolicy    Part = "policy routing" // Rules, LoosePathFilter, and Routes outside the main table
	PartRoutes    Part = "routes"
	PartFirewall  Part = "firewall rules"
)

// Lasting names what outlasts the process. It applies at Close, and when Open cleans up after a crash.
type Lasting struct {
	// Table is written before the owner's table is removed. It stays until the next plan is in place, or until [Clean].
	Table nft.Table

	// While reports whether Table is needed right now. nil: always.
	While func() (bool, error)

	// Forwarding lists the names of the families whose changed settings stay, because other programs now depend on them.
	Forwarding []string

	// Guard replaces the owner's table at Close if any settings stay. After a crash the owner's table stays instead.
	Guard nft.Table
}

// Route is a route of a plan. Dst, Table and Type must be set.
type Route struct {
	netlink.Route
	Yields bool // it is no error if the main table has another route to Dst
}

// PolicyRule is a rule of `ip rule` that looks up a routing table. Zero fields match all packets.
type PolicyRule struct {
	Family    int    `json:"family"` // unix.AF_INET or unix.AF_INET6
	Priority  int    `json:"priority"`
	Table     int    `json:"table"` // the owner's table, 0x676dNN or 0x676dNNNN; with UDPSource also the main table
	NotMark   uint32 `json:"not_mark,omitempty"`
	UDPSource uint16 `json:"udp_source,omitempty"`
	In        string `json:"in,omitempty"`
	Out       string `json:"-"`
}

// isOurs reports whether an owner may have the rule. Undoing another rule would delete the host's own rules or routes.
func (r PolicyRule) isOurs() bool {
	const prefix = 0x676d // "gm"
	return r.Table>>8 == prefix || r.Table>>16 == prefix || (r.Table == unix.RT_TABLE_MAIN && r.UDPSource != 0)
}

// State is what a Planner knows of the host. It is read only.
type State struct {
	Network
	Interface string // name of the owner's interface
	Index     int    // index of that interface

	// Sysctls holds the current values of the settings for forwarding, reverse path filtering and conntrack.
	Sysctls map[string]string

	// Forwarded holds the [ForwardingKey] of each family that the host itself forwarded at Open.
	Forwarded []string

	// Unrouted is the part of [Network.Attached] whose family the host did not forward at Open. It survives a crash.
	Unrouted []Attachment

	changes []Change // what is to be undone
	shared  []Change // what must stay even if the plan does not need it, such as what the tables of other owners list
}

// HasIPv6 reports whether the interface may have IPv6 addresses.
func (s State) HasIPv6() bool { return s.Sysctls[LinkKey("ipv6", s.Interface, "disable_ipv6")] == "0" }

// ChangesFor returns the changes that will have to be undone once p is applied. They tell the planner what the host forwards only
// for the owner. Of p, only Sysctls, Unrecorded and Lasting.Forwarding count.
func (s State) ChangesFor(p Plan) []Change { return s.planSysctls(p).hold }

// Network is a snapshot of the host's interfaces, addresses, and the routes of all tables.
type Network struct {
	Links     []netlink.Link
	Addresses []netlink.Addr
	Routes    []netlink.Route
}

// ReadNetwork reads the calling thread's network namespace. It needs no privileges.
func ReadNetwork() (n Network, err error) {
	if n, err = ReadLinks(); err != nil {
		return n, err
	}
	n.Routes, err = Dump("routes", func() ([]netlink.Route, error) {
		return netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	})
	return n, err
}

// ReadLinks is like ReadNetwork, but omits the routes.
func ReadLinks() (n Network, err error) {
	if n.Links, err = Dump("interfaces", netlink.LinkList); err != nil {
		return n, err
	}
	n.Addresses, err = Dump("addresses", func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	return n, err
}

// Dump calls list, and retries if a concurrent change interrupted the netlink dump. what names the objects in an error.
func Dump[T any](what string, list func() ([]T, error)) (all []T, err error) {
	for range 10 {
		if all, err = list(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	if err != nil {
		return all, fmt.Errorf("list %s: %w", what, err)
	}
	return all, nil
}

// Names maps the index of each interface to its name.
func (n Network) Names() map[int]string {
	names := make(map[int]string, len(n.Links))
	for _, l := range n.Links {
		names[l.Attrs().Index] = l.Attrs().Name
	}
	return names
}

// Bridges returns the names of the bridges.
func (n Network) Bridges() (names []string) {
	for _, l := range n.Links {
		if l.Type() == "bridge" {
			names = append(names, l.Attrs().Name)
		}
	}
	return names
}

// Global returns the global unicast addresses, with their prefix lengths, by interface index.
func (n Network) Global() map[int][]netip.Prefix {
	all := map[int][]netip.Prefix{}
	for _, a := range n.Addresses {
		if p := PrefixOf(a.IPNet); p.Addr().IsGlobalUnicast() {
			all[a.LinkIndex] = append(all[a.LinkIndex], p)
		}
	}
	return all
}

// Attachment is an interface that is up and has a global unicast address of a family.
type Attachment struct {
	Link   string `json:"link"`
	Family string `json:"family"` // see nft.Family.Name
}

// Attached returns all attachments.
func (n Network) Attached() (all []Attachment) {
	addresses := n.Global()
	for _, l := range n.Links {
		link := l.Attrs()
		for _, f := range nft.Families {
			if link.Flags&net.FlagUp != 0 && len(f.Select(addresses[link.Index])) > 0 {
				all = append(all, Attachment{link.Name, f.Name})
			}
		}
	}
	return all
}

// PrefixOf converts an address or a destination of package netlink. It returns the zero Prefix for nil.
func PrefixOf(n *net.IPNet) netip.Prefix {
	if n == nil {
		return netip.Prefix{}
	}
	a, _ := netip.AddrFromSlice(n.IP)
	ones, _ := n.Mask.Size()
	if len(n.Mask) == net.IPv4len {
		a = a.Unmap()
	}
	return netip.PrefixFrom(a, ones)
}
