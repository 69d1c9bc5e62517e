package alert

import (
	"slices"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

// The rules that this package treats specially. It detects the problems of the first three itself, without waiting for
// a poll.
var (
	ruleDown     = problem.GatewayDown.Code
	ruleCutOff   = problem.GatewayCutOff.Code
	ruleAbsent   = problem.GatewayAbsent.Code
	ruleReceiver = problem.ReceiverFailing.Code
)

const (
	minute        = 60 // seconds
	defaultSettle = 5 * minute
	maxWait       = 7 * 24 * 60 * minute
)

// rule is an api.AlertRule with its fixed properties.
type rule struct {
	api.AlertRule
	limit   int  // maximum value of Threshold
	follows bool // the problem may be a consequence of a gateway's death
}

const warning, critical = api.SeverityWarning, api.SeverityCritical

// catalogue has the default rule of each kind of problem.
var catalogue = func() (all []rule) {
	for _, k := range problem.Kinds() {
		all = append(all, rule{limit: k.Threshold.Max, follows: k.Follows, AlertRule: api.AlertRule{
			Name:      k.Code,
			Category:  k.Category,
			Meaning:   k.Summary,
			Enabled:   !k.Quiet,
			Severity:  problem.Severity(k.Critical),
			Wait:      int(k.AlertAfter / time.Second),
			Settle:    defaultSettle,
			Threshold: k.Threshold.Default,
			Unit:      k.Threshold.Unit,
		}})
	}
	return all
}()

// rules is the catalogue with the administrator's changes.
type rules []rule

// named returns the rule with the given name. It returns the zero rule for an unknown name, such as a rule from a later
// version.
func (all rules) named(name string) rule {
	if i := slices.IndexFunc(all, func(r rule) bool { return r.Name == name }); i >= 0 {
		return all[i]
	}
	return rule{}
}

// with returns the rule after a change, or a *fault.Error.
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
		return r, fault.Errorf(fault.Invalid, "use a time from 0 to 168h", "the delay for rule %s is out of range",
			r.Name)
	case c.Threshold != nil && r.Unit == "":
		return r, fault.Errorf(fault.Invalid, "`gatemesh alert rule list --all` shows which rules have a threshold",
			"rule %s has no threshold", r.Name)
	case c.Threshold != nil && (r.Threshold < 1 || r.Threshold > r.limit):
		return r, fault.Errorf(fault.Invalid, "", "the threshold of rule %s is a number from 1 to %d (%s)",
			r.Name, r.limit, r.Unit)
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
		return notFound("alert rule", name, names, "`gatemesh alert rule list --all` lists them")
	}
	return nil
}

func oneOf(what, word string, all []string, hint string) error {
	if slices.Contains(all, word) {
		return nil
	}
	return fault.Errorf(fault.Invalid, api.DidYouMean(word, all, hint), "there is no %s %.40q", what, word)
}

func notFound(what, word string, all []string, hint string) error {
	return fault.Errorf(fault.NotFound, api.DidYouMean(word, all, hint), "there is no %s %.40q", what, word)
}

func seconds(n int) time.Duration { return time.Duration(n) * time.Second }
