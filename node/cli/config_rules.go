package cli

import (
	"slices"

	"gatemesh/node/api"
)

// rulesTable is [api.ConfigRules] in TOML.
type rulesTable struct {
	Devices  string      `toml:"devices,omitempty"`
	Networks string      `toml:"networks,omitempty"`
	Allow    []ruleTable `toml:"allow,omitempty"`
	Expect   []ruleTable `toml:"expect,omitempty"`
}

type ruleTable struct {
	From    string `toml:"from"`
	To      string `toml:"to"`
	Verdict string `toml:"verdict,omitempty"` // only for an expectation
	Note    string `toml:"note,omitempty"`
}

var ruleKeys = []string{"rules", "devices", "allow", "expect", "from", "to", "verdict"}

func toRulesTable(rules *api.ConfigRules) *rulesTable {
	if rules == nil {
		return nil
	}
	t := &rulesTable{Devices: rules.Defaults.Devices, Networks: rules.Defaults.Networks}
	for _, r := range rules.Rules {
		if row := (ruleTable{r.From, r.To, r.Expect, r.Note}); r.Expect == "" {
			t.Allow = append(t.Allow, row)
		} else {
			t.Expect = append(t.Expect, row)
		}
	}
	return t
}

// rules converts t to API form. It rejects an expectation without a verdict, which would be mistaken for an allow rule.
func (t *rulesTable) rules(where string) (*api.ConfigRules, error) {
	if t == nil {
		return nil, nil // the file says nothing about rules
	}
	out := &api.ConfigRules{Defaults: api.RuleDefaults{Devices: t.Devices, Networks: t.Networks}}
	for i, r := range slices.Concat(t.Allow, t.Expect) {
		if (r.Verdict == "") != (i < len(t.Allow)) {
			return nil, api.Hintf(`each [[rules.expect]] has verdict = "allow" or "deny", and no [[rules.allow]] has one`,
				"%s: from %.80q to %.80q: wrong verdict", where, r.From, r.To)
		}
		out.Rules = append(out.Rules, api.NewRule{From: r.From, To: r.To, Expect: r.Verdict, Note: r.Note})
	}
	return out, nil
}
