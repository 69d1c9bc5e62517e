package api

// These operations control which flows are allowed between devices and networks. A rule's source or destination is a device's
// name, tag:NAME, network:NAME, an address or prefix, devices, gateways, internet or any. A destination may be followed by
// ports, as in [fd00::5]:tcp/443,8000-8100,udp/53,icmp.
var (
	ListRules = op[None, Rulebook]("GET /v1/rules", staff, "List defaults, rules and expectations")
	// ChangeRules refuses a change after which an expectation no longer holds.
	ChangeRules = op[RuleChange, RulesChanged]("PATCH /v1/rules", admins, "Add or remove rules and expectations, or set defaults")
	// TestRules reports whether this gateway would allow new flows, and why.
	TestRules = op[RuleTest, RuleVerdict]("GET /v1/rules/test", staff, "Show whether a flow is allowed, and why")
)

// Verdicts about flows.
const (
	Allow = "allow"
	Deny  = "deny"
)

// RuleDefaults say what happens to flows that no rule allows: Allow or Deny.
type RuleDefaults struct {
	Devices  string `json:"devices,omitempty"`  // between devices, and the networks behind them
	Networks string `json:"networks,omitempty"` // from devices and their networks to networks behind gateways, and from routed networks back
}

// Rulebook is defaults, rules and expectations.
type Rulebook struct {
	// Defaults are empty in a cluster that has imported a server, until one is set. Empty defaults allow everything but
	// link-local destinations.
	Defaults     RuleDefaults `json:"defaults"`
	Rules        []Rule       `json:"rules"` // the oldest first
	Expectations []Rule       `json:"expectations"`
}

// NewRule allows flows from From to To, and their replies. If Expect is set it is an expectation instead, which allows nothing
// and has From and To as in a [RuleTest].
type NewRule struct {
	From   string `json:"from"`
	To     string `json:"to"`
	Expect string `json:"expect,omitempty"` // Allow or Deny
	Note   string `json:"note,omitempty"`
}

// Rule is a rule or an expectation.
type Rule struct {
	ID string `json:"id"`
	NewRule
	Problem string `json:"problem,omitempty"` // why it has no effect, or does not hold
}

// RuleChange changes the Rulebook.
type RuleChange struct {
	Add      []NewRule    `json:"add,omitempty"`     // for an existing rule, updates Note and Expect
	Remove   []string     `json:"remove,omitempty"`  // ID prefixes
	Defaults RuleDefaults `json:"defaults,omitzero"` // "": unchanged
	// Force accepts a tag that no device has yet, and a change that locks the caller out.
	Force bool `json:"force,omitempty"`
}

// RulesChanged is the result of a [RuleChange].
type RulesChanged struct {
	Added    []Rule       `json:"added"`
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
	Alike   int    `json:"alike"` // further flows with the same decision
}
