package alert

import (
	"slices"
	"time"

	"gatemesh/node/api"
)

// Rules whose problems this package detects itself.
const (
	ruleDown     = "gateway-down"
	ruleCutOff   = "gateway-cut-off"
	ruleAbsent   = "gateway-absent"
	ruleReceiver = "receiver-failing"
)

// Names of checks that have a threshold, or that read every device.
const (
	CheckCPU        = "cpu"
	CheckSpace      = "space"
	CheckLogins     = "logins"
	CheckCapacity   = "capacity"
	CheckTokens     = "api tokens"
	CheckDependents = "failover"
	CheckKeys       = "keys"
)

// checkReceivers is the name of the checks of [Manager.Checks].
const checkReceivers = "alerts"

const (
	minute        = 60 // seconds
	defaultSettle = 5 * minute
	maxWait       = 7 * 24 * 60 * minute
)

// rule is an api.AlertRule with its fixed properties.
type rule struct {
	api.AlertRule
	checks   []string // names of the matching checks; if nil and result is set, any name matches
	result   string   // the result that a check must have; "" matches api.Warn and api.Fail
	limit    int      // maximum value of Threshold
	follows  bool     // the problem may be a consequence of a gateway's death
	perThing bool     // one alert per subject named in the check's text
}

func newRule(name, category, severity string, wait int, meaning string, checks ...string) rule {
	return rule{checks: checks, AlertRule: api.AlertRule{
		Name: name, Category: category, Severity: severity, Wait: wait, Settle: defaultSettle, Meaning: meaning, Enabled: true,
	}}
}

func (r rule) only(result string) rule { r.result = result; return r }
func (r rule) consequence() rule       { r.follows = true; return r }
func (r rule) each() rule              { r.perThing = true; return r }
func (r rule) off() rule               { r.Enabled = false; return r }

func (r rule) from(threshold, limit int, unit string) rule {
	r.Threshold, r.limit, r.Unit = threshold, limit, unit
	return r
}

const warning, critical = api.SeverityWarning, api.SeverityCritical

// catalogue lists the default rules. A check belongs to the first rule that matches it.
var catalogue = []rule{
	newRule(ruleDown, "cluster", critical, 0, "a gateway has died, or is cut off"),
	newRule(ruleCutOff, "cluster", critical, 5, "a gateway cannot reach most other gateways: either it is cut off, or those gateways have failed"),
	newRule(ruleAbsent, "cluster", warning, 10*minute, "a gateway that was stopped or drained has not come back"),
	newRule("gateway-relayed", "cluster", warning, 15*minute, "two gateways reach each other only through a third", "relay").consequence(),
	newRule("gateway-setup", "cluster", warning, 15*minute, "a gateway's address, admin port or settings need attention",
		api.AddressCheck, "admin", api.DevicePortCheck, api.RestartCheck, "join", "endpoints"),
	newRule("versions", "cluster", warning, 24*60*minute, "an update has not reached all gateways", "versions"),
	newRule(ruleReceiver, "cluster", warning, minute, "alerts do not reach a receiver", checkReceivers).each(),
	newRule("old-keys", "cluster", warning, 24*60*minute, "an old WireGuard key is in use (this check scans all devices)", CheckKeys).off(),

	newRule("not-serving", "tunnels", critical, 0, "a gateway is running but forwards no traffic", "ports", checkIsolated, "forwarding").only(api.Fail),
	newRule("probe-fails", "tunnels", critical, 0, "a gateway cannot reach the network behind it", "probe", "path").only(api.Fail),
	newRule("host-setup", "tunnels", warning, 5*minute, "a host's firewall or routes block traffic",
		"forwarding", "firewall", "routes", "pool", "path", "MTU"),
	newRule("network-unreachable", "tunnels", critical, 0, "a network has no working gateway", "networks").only(api.Fail).consequence().each(),
	newRule("network-degraded", "tunnels", warning, minute, "a network has lost a gateway, or its probe fails", "networks").consequence().each(),
	newRule("virtual-address", "tunnels", warning, minute, "a virtual address has no holder, or no other gateway could take it over", "virtual").consequence(),
	newRule("capacity", "tunnels", warning, 5*minute, "the gateways are near their device capacity", CheckCapacity).
		from(90, 100, "% used").consequence(),
	newRule("dns", "tunnels", warning, 2*minute, "devices cannot resolve DNS names", "dns"),
	newRule("access-rules", "tunnels", warning, minute, "access rules do not have the intended effect", "rules"),
	newRule("branches", "tunnels", warning, minute, "a network behind a device is not routed", "branches"),
	newRule("import", "tunnels", critical, 15*minute, "an import has not finished", "import"),
	newRule("device-trouble", "tunnels", warning, minute, "a device is locked out, or used on two machines", "devices").each(),
	newRule("devices-stranded", "tunnels", critical, 0, "configuration files list a former gateway but no running one", "files"),
	newRule("devices-dependent", "tunnels", warning, 60*minute, "devices depend on one gateway (this check scans all sessions)", CheckDependents).
		consequence().off(),

	newRule("replication", "replication", critical, minute, "a gateway's data lags or differs", "replication"),
	newRule("cpu", "cpu", warning, 10*minute, "a host's processors are busy", CheckCPU).from(90, 100, "% busy"),
	newRule("disk-low", "disk", warning, 5*minute, "a gateway is low on disk space", CheckSpace).from(500, 1e6, "MB free"),
	newRule("disk-full", "disk", critical, 0, "a gateway refuses changes for lack of space", "disk"),
	newRule("history", "disk", warning, 5*minute, "a gateway cannot store its history", "history"),
	newRule("certificate", "expiry", warning, 15*minute, "the web page's certificate expires soon, or renewal fails", "certificate"),
	newRule("devices-expire", "expiry", warning, minute, "devices expire within 14 days", "expiry"),
	newRule("api-tokens-expire", "expiry", warning, minute, "a long-lived API token expires soon", CheckTokens).from(7, 365, "days").each(),
	newRule("clock", "clock", warning, 5*minute, "the clocks of gateways differ by more than a second", "clock"),
	newRule("failed-logins", "logins", warning, 0, "many logins fail at a gateway", CheckLogins).from(20, 1e6, "in 10 minutes"),
	newRule("directory", "logins", warning, 5*minute, "a directory (LDAP or OpenID) fails, or does not confirm device owners", api.ByLDAP, api.ByOIDC),

	newRule("other-failure", "cluster", critical, minute, "another check fails").only(api.Fail),
	newRule("other-warning", "cluster", warning, 5*minute, "another check warns").only(api.Warn),
}

// rules is the catalogue with the administrator's changes.
type rules []rule

// named returns the rule with the given name. It returns the zero rule for an unknown name, such as a rule from a later version.
func (all rules) named(name string) rule {
	if i := slices.IndexFunc(all, func(r rule) bool { return r.Name == name }); i >= 0 {
		return all[i]
	}
	return rule{}
}

// of returns the rule that matches a check, or the zero rule if the check passed.
func (all rules) of(c api.Check) rule {
	for _, r := range all {
		fits := slices.Contains(r.checks, c.Name) || (r.checks == nil && r.result != "")
		if fits && c.Result != api.OK && (r.result == "" || r.result == c.Result) {
			return r
		}
	}
	return rule{}
}

// threshold implements [Query.Threshold].
func (all rules) threshold(check string) (int, bool) {
	r := all.of(api.Check{Name: check, Result: api.Warn})
	return r.Threshold, r.Enabled
}

// with returns the rule after a change, or an *api.Error.
func (r rule) with(c api.AlertRuleChange) (rule, error) {
	set(&r.Enabled, c.Enabled)
	set(&r.Severity, c.Severity)
	set(&r.Wait, c.Wait)
	set(&r.Settle, c.Settle)
	set(&r.Threshold, c.Threshold)
	r.Changed = false
	r.Changed = r.AlertRule != rules(catalogue).named(r.Name).AlertRule
	switch {
	case min(r.Wait, r.Settle) < 0 || max(r.Wait, r.Settle) > maxWait:
		return r, api.Errorf(api.Invalid, "use a time from 0 to 168h", "the delay for rule %s is out of range", r.Name)
	case c.Threshold != nil && r.Unit == "":
		return r, api.Errorf(api.Invalid, "`gatemesh alert rule list` shows which rules have a threshold", "rule %s has no threshold", r.Name)
	case c.Threshold != nil && (r.Threshold < 1 || r.Threshold > r.limit):
		return r, api.Errorf(api.Invalid, "", "the threshold of rule %s is a number from 1 to %d (%s)", r.Name, r.limit, r.Unit)
	}
	return r, oneOf("severity", r.Severity, api.Severities, "use warning or critical")
}

func set[T any](to, from *T) {
	if from != nil {
		*to = *from
	}
}

func checkRule(name string) error {
	names := make([]string, len(catalogue))
	for i, r := range catalogue {
		names[i] = r.Name
	}
	if !slices.Contains(names, name) {
		return notFound("alert rule", name, names, "`gatemesh alert rule list` lists them")
	}
	return nil
}

func oneOf(what, word string, all []string, hint string) error {
	if slices.Contains(all, word) {
		return nil
	}
	return api.Errorf(api.Invalid, api.DidYouMean(word, all, hint), "there is no %s %.40q", what, word)
}

func notFound(what, word string, all []string, hint string) error {
	return api.Errorf(api.NotFound, api.DidYouMean(word, all, hint), "there is no %s %.40q", what, word)
}

func seconds(n int) time.Duration { return time.Duration(n) * time.Second }
