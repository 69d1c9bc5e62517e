package api

import (
	"net/netip"
)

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

// NewNetwork describes a network to add. It is also the form of a network in a [Config].
type NewNetwork struct {
	Name     string         `json:"name" arg:"NAME"`
	Prefixes []netip.Prefix `json:"prefixes" arg:"PREFIXES"`
	Via      []string       `json:"via" flag:"via GATEWAYS" help:"gateways that reach the network, separated by commas"`                                                                 // names or IDs
	Probe    string         `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"host in the network that the gateways check by ping, or by TCP with a port; or none" empty:"none"` // "": none
	Routed   bool           `json:"routed" flag:"routed" help:"no NAT: the network's hosts see the device's address, and its router needs a return route"`

	NATAddresses []string `json:"nat_addresses,omitempty" flag:"nat-address ADDRESS" repeat:"true" help:"virtual address to translate to, so that connections survive the failure of a gateway; one for each IP version, or none"`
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
	ExitDraining    = "draining"    // the gateway is draining or starting. It keeps its flows, but new flows use other exits.
	ExitMasquerades = "masquerades" // no new flows: the network is routed or has a NAT address, but a userspace gateway uses its own address
	ExitUnsure      = "unsure"      // no new flows: its probe result has just changed
	ExitProbeFails  = "probe fails"
	ExitDropped     = "packets dropped" // the network answers the gateway's own address, but not the address that devices have there
	ExitUnavailable = "unavailable"     // it runs, but carries no packets
	ExitDown        = "down"
)

// Exit is a gateway that offers a network, as the responding gateway sees it.
type Exit struct {
	Gateway string `json:"gateway"`
	ID      string `json:"id"`
	Health  string `json:"health"`
	Rank    int    `json:"rank"`              // 1 if the responding gateway's new flows use this exit; 0 if neither new nor existing flows use it
	Problem string `json:"problem,omitempty"` // why the probe failed; known only for the responding gateway
}

// LANRoute is a route back to devices.
type LANRoute struct {
	To  netip.Prefix `json:"to"`
	Via netip.Addr   `json:"via"` // next hop: a virtual address, or else a gateway's address; "" if no known address is within the network
}

// NetworkChange changes the fields of a [NewNetwork] that are not nil.
type NetworkChange struct {
	Prefixes *[]netip.Prefix `json:"prefixes,omitempty" flag:"prefixes PREFIXES" help:"the network's prefixes, separated by commas"`
	Via      *[]string       `json:"via,omitempty" flag:"via GATEWAYS" help:"gateways that reach the network, separated by commas"`
	Probe    *string         `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"host in the network that the gateways check by ping, or by TCP with a port; or none" empty:"none"`
	Routed   *bool           `json:"routed,omitempty" flag:"routed" help:"no NAT: the network's hosts see the device's address, and its router needs a return route"`

	NATAddresses *[]string `json:"nat_addresses,omitempty" flag:"nat-address ADDRESS" repeat:"true" help:"virtual address to translate to, so that connections survive the failure of a gateway; one for each IP version, or none"`
}

// These operations control which flows are allowed between devices and networks. A rule's source or destination is a device's
// name, tag:NAME, user:NAME, group:NAME, network:NAME, an address or prefix, devices, gateways, internet or any. A destination
// may be followed by ports, as in [fd00::5]:tcp/443,8000-8100,udp/53,icmp.
var (
	ListRules = op[None, Rulebook]("GET /v1/rules", staff, "List defaults, rules and expectations")
	// ChangeRules refuses a change after which an expectation no longer holds.
	ChangeRules = op[RuleChange, RulesChanged]("PATCH /v1/rules", admins, "Change rules, expectations and defaults")
	// TestRules reports whether this gateway would allow new flows, and why.
	TestRules = op[RuleTest, RuleVerdict]("GET /v1/rules/test", staff, "Show whether a flow is allowed, and why")
	// ListAccess returns what a source can reach, or who can reach a destination, according to this gateway's packet filter.
	ListAccess = list[AccessQuery, Access]("GET /v1/rules/access", staff, "List what a source can reach, or who can reach a destination")
)

// Verdicts about flows.
const (
	Allow = "allow"
	Deny  = "deny"
)

// RuleDefaults say what happens to flows that no rule allows: Allow or Deny.
type RuleDefaults struct {
	Devices  string `json:"devices,omitempty"`  // between devices, and the networks behind them
	Networks string `json:"networks,omitempty"` // from devices and their networks to networks behind gateways; if routed, also the reverse
}

// Rulebook is defaults, rules and expectations.
type Rulebook struct {
	// Defaults applies to flows that no rule allows. After a server import it is empty until a default is set. Empty defaults allow
	// everything except link-local destinations.
	Defaults     RuleDefaults `json:"defaults"`
	Rules        []Rule       `json:"rules"` // the oldest first
	Expectations []Rule       `json:"expectations"`
	Tags         []string     `json:"tags,omitempty"` // the tags that devices have, sorted
}

// NewRule describes a rule that allows flows from the source in From to the destination in To, and their replies. If Expect is
// set, it describes an expectation instead. An expectation allows nothing, and its From and To fields have the same form as in a
// [RuleTest].
type NewRule struct {
	From   string `json:"from"`
	To     string `json:"to"`
	Expect string `json:"expect,omitempty"` // Allow or Deny
	Note   string `json:"note,omitempty"`

	// Disabled means that the rule is kept, but allows nothing. It is not for expectations. In a [Config], nil keeps the state of an
	// existing rule; elsewhere nil means false.
	Disabled *bool `json:"disabled,omitempty"`
}

// IsDisabled reports whether Disabled is set to true.
func (r NewRule) IsDisabled() bool { return r.Disabled != nil && *r.Disabled }

// Rule is a rule or an expectation.
type Rule struct {
	ID string `json:"id"`
	NewRule
	Problem string `json:"problem,omitempty"` // why the rule has no effect, or why the expectation does not hold
}

// RuleChange changes the Rulebook.
type RuleChange struct {
	Add      []NewRule    `json:"add,omitempty"`     // adding an existing rule updates its Note, Expect and Disabled
	Remove   []string     `json:"remove,omitempty"`  // ID prefixes; a rule that is also in Add is kept, so the two fields together replace a rule
	Enable   []string     `json:"enable,omitempty"`  // ID prefixes
	Disable  []string     `json:"disable,omitempty"` // ID prefixes
	Defaults RuleDefaults `json:"defaults,omitzero"` // "": unchanged
	// Force accepts a tag that no device has yet, and a change that locks the caller out.
	Force bool `json:"force,omitempty"`
}

// RulesChanged is the result of a [RuleChange].
type RulesChanged struct {
	Added    []Rule       `json:"added"` // the rules of Add, Enable and Disable
	Defaults RuleDefaults `json:"defaults"`
}

// RuleTest describes flows.
type RuleTest struct {
	From string `query:"from"` // a device, a tag or an address
	To   string `query:"to"`   // a device, a gateway or an address, with :443 for TCP, :udp/53 or :icmp
}

// RuleVerdict is the answer to a [RuleTest].
type RuleVerdict struct {
	Allowed bool          `json:"allowed"` // all flows are allowed
	Flows   []FlowVerdict `json:"flows"`   // one for each IP version and reason
}

// FlowVerdict is the decision about one flow.
type FlowVerdict struct {
	From    string `json:"from"` // address
	To      string `json:"to"`   // address and port
	Allowed bool   `json:"allowed"`
	Why     string `json:"why"`
	Rule    string `json:"rule"`  // ID of the rule that allows it; "": none
	Alike   int    `json:"alike"` // number of further flows with the same decision
}

// AccessQuery is the input of [ListAccess]. Exactly one field must be set: to a device's name, network:NAME, an address,
// gateways or internet.
type AccessQuery struct {
	From string `query:"from" flag:"from SOURCE" help:"list what this source can reach"`
	To   string `query:"to" flag:"to DESTINATION" help:"list who can reach this destination"`
}

// Access lists the ports on which a source may open flows to a destination. An entry for a prefix does not cover the devices,
// networks and gateways inside that prefix, which have their own entries.
type Access struct {
	From          string   `json:"from"`           // a device's name, network:NAME, gateways, internet, an address, a prefix or "other local addresses"
	FromAddresses string   `json:"from_addresses"` // the addresses and prefixes of From that the entry covers, separated by commas
	To            string   `json:"to"`             // like From
	ToAddresses   string   `json:"to_addresses"`
	Ports         string   `json:"ports"`              // of TCP, UDP and ICMP: "all", "tcp/443,icmp" or "all except tcp/7443"
	Why           []string `json:"why"`                // the rules and defaults that allow the flows
	Inactive      bool     `json:"inactive,omitempty"` // the device at one end is disabled or expired, so it cannot connect now
}

// ShowDNS returns the DNS state. It queries each resolver, and so takes up to 2 s.
var ShowDNS = op[None, DNS]("GET /v1/dns", viewers, "Show the name servers, and test the resolvers")

// DNS is the state of the in-tunnel and public name servers, as this gateway sees it.
type DNS struct {
	Inside    bool         `json:"inside"`    // the gateways answer inside the tunnel, also for the names of devices
	Forward   bool         `json:"forward"`   // the gateways only forward queries; never set together with Inside
	Domain    string       `json:"domain"`    // DNS domain of devices and gateways
	Addresses []netip.Addr `json:"addresses"` // name server addresses for devices
	Resolvers []string     `json:"resolvers"` // [DOMAIN=]ADDRESS[:PORT]; the fallback is each gateway's system resolver

	PublicName      string       `json:"public_name"`      // "": none
	PublicPort      uint16       `json:"public_port"`      // port in device configurations
	PublicAddresses []netip.Addr `json:"public_addresses"` // what PublicName resolves to now, best first
	Servers         []NameServer `json:"servers"`
	Records         []string     `json:"records"` // lines for the parent zone's file

	Checks []Check `json:"checks"`
}

// NameServer is a gateway that answers for the public name.
type NameServer struct {
	Gateway string `json:"gateway"` // its name
	Listen  string `json:"listen"`  // value of the gateway's --dns flag
}

// These operations decide which gateway serves a device.
var (
	ShowPolicy = op[None, Policy]("GET /v1/policy", staff, "Show how devices are distributed among gateways")
	// SetPolicy sets how new connections are distributed. Rebalancing follows the policy, too.
	SetPolicy = op[PolicyChange, Policy]("PUT /v1/policy", admins, "Choose the policy")
	// Prefer appends a preference for a tag, or updates the tag's existing preference in place.
	Prefer           = op[NewPreference, Policy]("PUT /v1/preferences/{ref}", admins, "Set the preferred gateway or site for the devices with a tag")
	RemovePreference = op[None, Policy]("DELETE /v1/preferences/{ref}", admins, "Remove the preference of a tag")
)

// Policy holds the settings that select a device's gateway. The criteria apply in this order: the device's preference, the site
// that receives the device's handshake, and the balancing policy.
type Policy struct {
	Policy      string       `json:"policy"`      // least-loaded, round-robin or weighted
	Preferences []Preference `json:"preferences"` // a device gets the first preference that matches one of its tags
	Sites       []Site       `json:"sites"`       // by name
}

// Preference names the gateway or site that should serve the devices with a given tag, if possible.
type Preference struct {
	Tag      string   `json:"tag"`      // "" for a device whose client prefers a name or an address that leads to the gateway
	Prefer   string   `json:"prefer"`   // GATEWAY or site:SITE
	Gateways []string `json:"gateways"` // names of the preferred gateways
	Problem  string   `json:"problem"`  // why no preferred gateway accepts devices now, or ""
}

// Site is a group of gateways at one location.
type Site struct {
	Name     string   `json:"name"`
	Gateways []string `json:"gateways"` // names
}

// PolicyChange is the input of [SetPolicy].
type PolicyChange struct {
	Policy string `json:"policy" arg:"POLICY"`
}

// NewPreference is the input of [Prefer].
type NewPreference struct {
	Prefer string `json:"prefer"`          // a gateway's name or ID, or site:SITE
	Force  bool   `json:"force,omitempty"` // accept the preference even if no device has the tag, or the gateway or site does not exist yet
}
