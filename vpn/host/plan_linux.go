package host

import (
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/host/nft"
)

// Planner computes the plan for a state of the host. It is called for each check and each cleanup, and must not change
// anything.
type Planner func(State) Plan

// Plan is everything that the process needs of the host. The zero value of a field asks for nothing.
type Plan struct {
	MTU         int    // of the interface, in bytes
	Group       uint32 // link group of the interface
	NoLinkLocal bool   // the interface gets no IPv6 link-local address

	// Table is the process's table. Its name is taken from Config.Table.
	Table nft.Table

	// Translated are the sources that Table translates. Their flows that began without the table are deleted, because
	// the kernel decides on NAT at a flow's first packet.
	Translated []netip.Prefix

	// Sysctls maps kernel settings, as paths below /proc/sys, to their values. They are written only while Table is in
	// place. Settings that the kernel lacks are skipped. The side effects of a [ForwardingKey] need not be listed.
	Sysctls map[string]string

	// Unrecorded are keys of Sysctls that are written, but never undone.
	Unrecorded []string

	// Guarded undoes Sysctls while Table cannot be kept in place.
	Guarded bool

	// Addresses of the interface. Addresses that other programs have added stay.
	Addresses []netip.Prefix

	// Rules is a subset of Config.Rules, apart from the rules with PolicyRule.Suppress.
	Rules []PolicyRule

	// LoosePathFilter changes the interface's rp_filter from strict to loose.
	LoosePathFilter bool

	// Routes are either routes to the interface in the main or the local table, or the whole content of a table of
	// Config.Rules.
	Routes []Route

	// Watched are the destinations for which the planner needs all of the host's routes. See [ReadNetwork].
	Watched []netip.Prefix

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
	PartInterface   Part = "interface"
	PartTable       Part = "nft table"
	PartSysctls     Part = "forwarding"
	PartAddresses   Part = "addresses"
	PartPolicy      Part = "policy routing" // Rules, LoosePathFilter, and Routes in the tables of Config.Rules
	PartRoutes      Part = "routes"
	PartLocalRoutes Part = "local routes"
	PartFirewall    Part = "firewall rules"
)

// Lasting names what outlasts the process. It applies at Close, and when Open cleans up after a crash.
type Lasting struct {
	// Table is written before the process's table is removed. It stays until the next plan is in place, or until
	// [Clean].
	Table nft.Table

	// While reports whether Table is needed right now. nil: always.
	While func() (bool, error)

	// Forwarding lists the names of the families whose changed settings stay, because other programs now depend on
	// them.
	Forwarding []string

	// Guard replaces the process's table at Close if any settings stay. After a crash the process's table stays
	// instead.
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
	Table     int    `json:"table"` // the process's table, 0x676dNN or 0x676dNNNN; with UDPSource also the main table
	NotMark   uint32 `json:"not_mark,omitempty"`
	UDPSource uint16 `json:"udp_source,omitempty"`
	In        string `json:"in,omitempty"`
	Out       string `json:"-"`

	// Suppress makes the rule ignore the routes that have at most this prefix length; 0: none. Such a rule may have any
	// priority, and is not listed in Config.Rules. It needs NotMark, and the table of a listed rule.
	Suppress int `json:"-"`
}

// isOurs reports whether a process may have the rule. Undoing another rule would delete the host's own rules or routes.
func (r PolicyRule) isOurs() bool {
	return isInterfaceTable(r.Table) || (r.Table == unix.RT_TABLE_MAIN && r.UDPSource != 0)
}

func isInterfaceTable(table int) bool {
	const prefix = 0x676d // "gm"
	return table>>8 == prefix || table>>16 == prefix
}

// State is what a Planner knows of the host. It is read only.
type State struct {
	Network
	Interface string // name of the process's interface
	Index     int    // index of that interface

	Rules []netlink.Rule // all policy rules; nil if Config.Rules is empty or the kernel has none

	// Sysctls holds the current values of the settings for forwarding, reverse path filtering and conntrack.
	Sysctls map[string]string

	// Forwarded holds the [ForwardingKey] of each family that the host itself forwarded at Open.
	Forwarded []string

	// Unrouted is the part of [Network.Attached] whose family the host did not forward at Open. It survives a crash.
	Unrouted []Attachment

	changes []Change // what is to be undone
	// what must stay even if the plan does not need it, such as what the tables of other processes list
	shared []Change

	// foreign is what processes that share nothing with this process have enabled: for a gateway, what a client has
	// enabled. Such a process limits and undoes its changes itself, and this process then makes its own.
	foreign []Change
}

// HasIPv6 reports whether the interface may have IPv6 addresses.
func (s State) HasIPv6() bool { return s.Sysctls[LinkKey("ipv6", s.Interface, "disable_ipv6")] == "0" }

// ChangesFor returns the changes that will have to be undone once p is applied. They tell the planner what the host
// forwards only for the process. Of p, only Sysctls, Unrecorded and Lasting.Forwarding count.
func (s State) ChangesFor(p Plan) []Change { return s.planSysctls(p).hold }
