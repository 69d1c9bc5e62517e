package api

import "net/netip"

// These operations manage the named networks behind gateways.
var (
	ListNetworks  = list[None, Network]("GET /v1/networks", staff, "List the networks behind gateways")
	ShowNetwork   = op[None, Network]("GET /v1/networks/{ref}", staff, "Show a network")
	AddNetwork    = op[NewNetwork, Network]("POST /v1/networks", admins, "Add a network")
	ChangeNetwork = op[NetworkChange, Network]("PATCH /v1/networks/{ref}", admins, "Change a network", conditional)
	// RemoveNetwork refuses a network that a rule or a branch uses, unless Force is set.
	RemoveNetwork = op[Removal, None]("DELETE /v1/networks/{ref}", admins, "Remove a network")
)

// Removal is the input of [RemoveNetwork].
type Removal struct {
	Force bool `query:"force" flag:"force" help:"remove the network even if a rule or a branch uses it"`
}

// NewNetwork describes a network to add, also in a [Config].
type NewNetwork struct {
	Name     string         `json:"name" arg:"NAME"`
	Prefixes []netip.Prefix `json:"prefixes" arg:"PREFIXES"`
	Via      []string       `json:"via" flag:"via GATEWAYS" help:"gateways that reach the network, separated by commas"`                                                                 // names or IDs
	Probe    string         `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"host in the network that the gateways check by ping, or by TCP with a port; or none" empty:"none"` // "": none
	Routed   bool           `json:"routed" flag:"routed" help:"no NAT: the network's hosts see the device's address, and its router needs a return route"`
}

// Network is a named range of addresses behind gateways.
type Network struct {
	NewNetwork
	Exits    []Exit     `json:"exits"`    // one for each of Via
	Routes   []LANRoute `json:"routes"`   // return routes that a routed network's router needs
	Problems []Check    `json:"problems"` // as in doctor
}

// Health of an [Exit].
const (
	ExitHealthy     = "healthy"
	ExitDraining    = "draining"    // or starting: it keeps its flows, and other exits get new flows
	ExitMasquerades = "masquerades" // no new flows: the network is routed, but the gateway runs in userspace
	ExitUnsure      = "unsure"      // no new flows: its probe result has just changed
	ExitProbeFails  = "probe fails"
	ExitUnavailable = "unavailable" // it runs, but carries no packets
	ExitDown        = "down"
)

// Exit is a gateway that offers a network, as the responding gateway sees it.
type Exit struct {
	Gateway string `json:"gateway"`
	ID      string `json:"id"`
	Health  string `json:"health"`
	Rank    int    `json:"rank"`              // 1: the responding gateway's new flows exit here; 0: neither new nor old flows do
	Problem string `json:"problem,omitempty"` // why the probe failed; known only for the responding gateway
}

// LANRoute is a route back to devices.
type LANRoute struct {
	To  netip.Prefix `json:"to"`
	Via netip.Addr   `json:"via"` // a virtual address, or else a gateway's; "": no known address is within the network
}

// NetworkChange changes the fields of a [NewNetwork] that are not nil.
type NetworkChange struct {
	Prefixes *[]netip.Prefix `json:"prefixes,omitempty" flag:"prefixes PREFIXES" help:"the network's prefixes, separated by commas"`
	Via      *[]string       `json:"via,omitempty" flag:"via GATEWAYS" help:"gateways that reach the network, separated by commas"`
	Probe    *string         `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"host in the network that the gateways check by ping, or by TCP with a port; or none" empty:"none"`
	Routed   *bool           `json:"routed,omitempty" flag:"routed" help:"no NAT: the network's hosts see the device's address, and its router needs a return route"`
}
