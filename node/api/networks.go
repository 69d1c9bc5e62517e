package api

import "net/netip"

// These operations manage the named networks behind gateways.
var (
	ListNetworks  = list[None, Network]("GET /v1/networks", staff, "List the networks behind gateways")
	ShowNetwork   = op[None, Network]("GET /v1/networks/{ref}", staff, "Show a network")
	AddNetwork    = op[NewNetwork, Network]("POST /v1/networks", admins, "Add a network")
	ChangeNetwork = op[NetworkChange, Network]("PATCH /v1/networks/{ref}", admins, "Change a network", conditional)
	// RemoveNetwork refuses a network that rules name or a branch needs, unless Force is set.
	RemoveNetwork = op[Removal, None]("DELETE /v1/networks/{ref}", admins, "Remove a network")
)

// Removal is the input of [RemoveNetwork].
type Removal struct {
	Force bool `query:"force" flag:"force" help:"remove it although rules name it or a branch needs it"`
}

// NewNetwork describes a network to add, also in a [Config].
type NewNetwork struct {
	Name     string         `json:"name" arg:"NAME"`
	Prefixes []netip.Prefix `json:"prefixes" arg:"PREFIXES"`
	Via      []string       `json:"via" flag:"via GATEWAYS" help:"those that reach it, separated by commas"`                                                           // names or IDs of the gateways that reach it
	Probe    string         `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"a host in it that they ping, or connect to by TCP; none: no probe" empty:"none"` // an address in it for ICMP echo, or address:port for TCP; "": none
	Routed   bool           `json:"routed" flag:"routed" help:"its hosts see the device's address; its router needs a route back"`
}

// Network is a named range of addresses behind gateways.
type Network struct {
	NewNetwork
	Exits    []Exit     `json:"exits"`    // one for each of Via
	Routes   []LANRoute `json:"routes"`   // that the router of a routed network needs
	Problems []Check    `json:"problems"` // as in doctor
}

// Health of an [Exit].
const (
	ExitHealthy     = "healthy"
	ExitDraining    = "draining"    // or starting: it keeps its flows, and others get the new ones
	ExitMasquerades = "masquerades" // likewise: the network is routed, but the gateway runs in userspace
	ExitUnsure      = "unsure"      // likewise: its probe has just begun, stopped or resumed to be answered
	ExitProbeFails  = "probe fails"
	ExitUnavailable = "unavailable" // it runs, but carries no packets
	ExitDown        = "down"
)

// Exit is a gateway that offers a network, as the answering gateway sees it.
type Exit struct {
	Gateway string `json:"gateway"`
	ID      string `json:"id"`
	Health  string `json:"health"`
	Rank    int    `json:"rank"`              // 1: new flows of the answering gateway's devices leave there; 0: none do, nor old ones
	Problem string `json:"problem,omitempty"` // why the probe failed; known only of the answering gateway
}

// LANRoute is a route back to devices.
type LANRoute struct {
	To  netip.Prefix `json:"to"`
	Via netip.Addr   `json:"via"` // a virtual address, or else a gateway's; "": none is known to lie in the network
}

// NetworkChange changes the fields of a [NewNetwork] that are not nil.
type NetworkChange struct {
	Prefixes *[]netip.Prefix `json:"prefixes,omitempty" flag:"prefixes PREFIXES" help:"its addresses, separated by commas"`
	Via      *[]string       `json:"via,omitempty" flag:"via GATEWAYS" help:"those that reach it, separated by commas"`
	Probe    *string         `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"a host in it that they ping, or connect to by TCP; none: no probe" empty:"none"`
	Routed   *bool           `json:"routed,omitempty" flag:"routed" help:"its hosts see the device's address; its router needs a route back"`
}
