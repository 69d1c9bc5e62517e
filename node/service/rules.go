package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/network"
)

// minRuleID is the shortest ID prefix that identifies a rule; shortRuleID is the length displayed.
const minRuleID, shortRuleID = 6, 8

const hintSetDefault = "`gatemesh rule default --devices deny` or `--networks deny` puts rules into effect"

// rules returns the rules that this gateway currently enforces.
func (s *Service) rules() (*network.CompiledRules, error) {
	r, err := s.started()
	if err != nil {
		return nil, err
	}
	return r.Rules.Current()
}

// ListRules implements [api.ListRules].
func (s *Service) ListRules(context.Context) (api.Rulebook, error) {
	c, err := s.rules()
	if err != nil {
		return api.Rulebook{}, err
	}
	b := api.Rulebook{Defaults: ruleDefaults(c.Defaults), Rules: describeRules(c, c.Rules), Expectations: describeRules(c, c.Expectations)}
	for _, id := range c.Unreadable {
		b.Rules = append(b.Rules, api.Rule{ID: id, Problem: "this version cannot read it, so it allows nothing"})
	}
	return b, nil
}

func ruleDefaults(d cluster.Defaults) api.RuleDefaults {
	return api.RuleDefaults{Devices: string(d.Devices), Networks: string(d.Networks)}
}

func describeRules(c *network.CompiledRules, rules []cluster.Rule) []api.Rule {
	out := make([]api.Rule, len(rules))
	for i, r := range rules {
		out[i] = api.Rule{ID: r.ID, NewRule: writtenRule(c, r), Problem: ruleProblem(c, r)}
	}
	return out
}

func writtenRule(c *network.CompiledRules, r cluster.Rule) api.NewRule {
	return api.NewRule{From: c.Text(r.From), To: c.Text(r.To), Expect: string(r.Expect), Note: r.Note}
}

// ruleText describes a rule or an expectation for use in a message.
func ruleText(c *network.CompiledRules, r cluster.Rule) string {
	if r.Expect != "" {
		return fmt.Sprintf("expectation %s (%s from %s to %s)", r.ID[:shortRuleID], r.Expect, c.Text(r.From), c.Text(r.To))
	}
	return fmt.Sprintf("rule %s (from %s to %s)", r.ID[:shortRuleID], c.Text(r.From), c.Text(r.To))
}

// ruleProblem returns why a rule has no effect or an expectation does not hold, or "" if there is no problem.
func ruleProblem(c *network.CompiledRules, r cluster.Rule) string {
	if text := cmp.Or(missingEnd(c, r.From), missingEnd(c, r.To)); text != "" {
		return text
	}
	if r.Expect != "" {
		if i := slices.IndexFunc(c.Broken(), func(b network.Breach) bool { return b.Expectation.ID == r.ID }); i >= 0 {
			return "broken: " + outcomeText(c, c.Broken()[i].Outcome)
		}
		return ""
	}
	switch effect := c.Effect(r); {
	case effect == network.NeverAsked:
		return "no effect: only flows from or to devices are filtered"
	case effect == network.AllowedAnyway && c.Unset():
		return "no effect yet: this cluster has no defaults"
	case effect == network.AllowedAnyway:
		return "no effect: the defaults allow this anyway"
	}
	return ""
}

func missingEnd(c *network.CompiledRules, end cluster.Selector) string {
	switch {
	case c.Exists(end):
		return ""
	case end.Kind == cluster.SelectTag:
		return "no device has the tag " + end.Name
	}
	return fmt.Sprintf("%s %s was removed", end.Kind, end.Name)
}

// ChangeRules implements [api.ChangeRules].
func (s *Service) ChangeRules(ctx context.Context, want api.RuleChange) (out api.RulesChanged, err error) {
	c, err := s.rules()
	if err != nil {
		return out, err
	}
	p := rulePlan{ruleEnds: s.ruleEnds(c), anyTag: want.Force}
	if err := cmp.Or(p.setDefaults(want.Defaults), p.add(want.Add), p.remove(want.Remove), p.checkLimits()); err != nil {
		return out, err
	}
	write := func() error { return deviceError("", s.store.ChangeRules(ctx, p.change)) }
	if err := s.keepingExpectations(ctx, want.Force, p.simulate, write); err != nil {
		return out, err
	}
	if c, err = s.rules(); err != nil {
		return out, err
	}
	s.log.Info("rules changed", "added", len(p.change.Put), "removed", len(p.change.Remove),
		"devices", c.Defaults.Devices, "networks", c.Defaults.Networks)
	return api.RulesChanged{Added: describeRules(c, p.change.Put), Defaults: ruleDefaults(c.Defaults)}, nil
}

// rulePlan converts an administrator's rule input to a store change.
type rulePlan struct {
	*ruleEnds
	anyTag, anyNetwork bool // accept tags or networks that do not exist
	change             cluster.RuleChange
}

func (p *rulePlan) setDefaults(d api.RuleDefaults) error {
	for _, v := range []string{d.Devices, d.Networks} {
		if v != "" && v != api.Allow && v != api.Deny {
			return api.Errorf(api.Invalid, "use allow or deny", "a default cannot be %.20q", v)
		}
	}
	p.change.Defaults = cluster.Defaults{Devices: cluster.Verdict(d.Devices), Networks: cluster.Verdict(d.Networks)}
	return nil
}

func (p *rulePlan) add(rules []api.NewRule) error {
	for _, w := range rules {
		parse := p.ofRule
		if w.Expect != "" {
			parse = p.ofFlow
		}
		from, to, err := parse(w.From, w.To)
		if err != nil {
			return err
		}
		r, err := cluster.NewRule(from, to, w.Note, cluster.Verdict(w.Expect))
		if err != nil {
			return api.Errorf(api.Invalid, "", "from %s to %s: %v", w.From, w.To, err)
		}
		for _, end := range []cluster.Selector{from, to} {
			if end.Kind == cluster.SelectTag && !p.anyTag || end.Kind == cluster.SelectNetwork && !p.anyNetwork {
				err = cmp.Or(err, p.checkExists(end, ", or add --force"))
			}
		}
		if err != nil {
			return err
		}
		p.change.Put = append(p.change.Put, r)
	}
	p.change.Named = p.unnamed
	return nil
}

func (p *rulePlan) remove(refs []string) error {
	ids := slices.Clone(p.rules.Unreadable)
	for _, r := range slices.Concat(p.rules.Rules, p.rules.Expectations) {
		ids = append(ids, r.ID)
	}
	for _, ref := range refs {
		other := func(id string) bool { return len(ref) < minRuleID || !strings.HasPrefix(id, ref) }
		switch found := slices.DeleteFunc(slices.Clone(ids), other); len(found) {
		case 0:
			return api.Errorf(api.NotFound, "`gatemesh rule list` lists them", "no rule or expectation has the id %.40q", ref)
		case 1:
			p.change.Remove = append(p.change.Remove, found[0])
		default:
			return api.Errorf(api.Ambiguous, "use a longer prefix of the id", "%q is ambiguous: %s", ref, nameFew(found))
		}
	}
	return nil
}

// checkLimits enforces the maximum numbers of rules and expectations. A rulebook that a partition left too large may still
// shrink.
func (p *rulePlan) checkLimits() error {
	switch was, is := p.rules.Rulebook, p.rules.With(p.change); {
	case len(is.Rules) > max(cluster.MaxRules, len(was.Rules)):
		return api.Errorf(api.Invalid, "combine rules by using tags and port lists", "a cluster has at most %d rules", cluster.MaxRules)
	case len(is.Expectations) > max(cluster.MaxExpectations, len(was.Expectations)):
		return api.Errorf(api.Invalid, "use a tag to cover several devices", "a cluster has at most %d expectations", cluster.MaxExpectations)
	}
	return nil
}

func (p *rulePlan) simulate(s network.RuleState) network.RuleState {
	s, _ = s.WithDevices(p.named...)
	s.Rulebook = s.With(p.change)
	return s
}

// checkRules reports unreadable rules and broken expectations.
func (s *Service) checkRules() []api.Check {
	c, err := s.rules()
	if err != nil {
		return []api.Check{{Name: "rules", Result: api.Fail, Text: err.Error()}}
	}
	var all []api.Check
	report := func(result, text, hint string) {
		all = append(all, api.Check{Name: "rules", Result: result, Text: text, Hint: hint})
	}
	if n := len(c.Unreadable); n > 0 {
		report(api.Warn, fmt.Sprintf("rules that this version cannot read, and that allow nothing: %d", n), "update this gateway, or see `gatemesh rule list`")
	}
	if broken := c.Broken(); len(broken) > 0 {
		report(api.Fail, breachText(c, "is broken", broken), "`gatemesh rule list` marks it; change the rules, or remove the expectation")
	}
	switch {
	case len(all) > 0:
	case c.Unset():
		report(api.OK, "no defaults are set: devices reach each other and all networks; "+hintSetDefault, "")
	default:
		report(api.OK, fmt.Sprintf("between devices: %s; with networks: %s; rules: %d; expectations, which all hold: %d",
			c.Devices, c.Defaults.Networks, len(c.Rules), len(c.Expectations)), "")
	}
	return all
}
