package rules

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

const day = 24 * time.Hour

// ruleFor returns a rule to one server that expires some time after loginEpoch; 0: never.
func ruleFor(t *testing.T, to string, after time.Duration) model.Rule {
	r, err := model.NewRule(mustSelector(t, "devices"), mustSelector(t, to), "", "")
	if err == nil && after != 0 {
		r, err = r.WithExpiry(loginEpoch.Add(after).Format(time.RFC3339))
	}
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func compileAtEpoch(t *testing.T, rules ...model.Rule) *Compiled {
	s := ruleState(t, model.Defaults{Devices: model.Deny, Networks: model.Deny})
	s.Rules = markExpired(rules, loginEpoch)
	return s.Compile()
}

func TestExpectationsAndExpiry(t *testing.T) {
	const server = "10.99.0.5:tcp/22"
	permanent, running, expired := ruleFor(t, server, 0), ruleFor(t, server, day), ruleFor(t, server, -day)
	for _, c := range []struct {
		name   string
		rules  []model.Rule
		expect model.Verdict
		holds  bool
	}{
		{"a running rule", []model.Rule{running}, model.Allow, false},
		{"a running and a permanent rule", []model.Rule{running, permanent}, model.Allow, true},
		{"a running rule", []model.Rule{running}, model.Deny, false},
		{"an expired rule", []model.Rule{expired}, model.Deny, true},
	} {
		s := compileAtEpoch(t, c.rules...).State
		s.Expectations = []model.Rule{{From: mustSelector(t, "100.64.0.7"), To: mustSelector(t, server), Expect: c.expect}}
		if holds := len(s.Compile().Broken()) == 0; holds != c.holds {
			t.Errorf("with %s, the expectation %s holds: %v, want %v", c.name, c.expect, holds, c.holds)
		}
	}
}

func TestRemoveExpired(t *testing.T) {
	old, recent := ruleFor(t, "10.99.0.5", -31*day), ruleFor(t, "10.99.0.5", -29*day)
	for _, c := range []struct {
		name     string
		added    time.Duration
		earliest time.Time
		want     []string
	}{
		{"a rule that expires", day, loginEpoch, []string{old.ID}},
		{"a permanent rule", 0, loginEpoch, nil},
		{"a rule that expires, after a jump of the clock", day, loginEpoch.Add(-2 * day), nil},
	} {
		p := Plan{Ends: &Ends{Compiled: compileAtEpoch(t, old, recent, ruleFor(t, "10.99.0.6", 0))}, Earliest: c.earliest}
		p.Change.Put = []model.Rule{ruleFor(t, "10.99.0.7", c.added)}
		p.RemoveExpired()
		if !slices.Equal(p.Change.Remove, c.want) {
			t.Errorf("adding %s removes %v, want %v", c.name, p.Change.Remove, c.want)
		}
	}
}
