package service_test

import (
	"testing"
	"time"

	"gatemesh/node/api"
)

// The date 2000-01-02 of a file, as the command line sends it from several time zones.
const (
	inBerlin     = "2000-01-03T00:00:00+01:00"
	inUTC        = "2000-01-03T00:00:00Z"
	inKathmandu  = "2000-01-03T00:00:00+05:45"
	inKiritimati = "2000-01-03T00:00:00+14:00"
	inPagoPago   = "2000-01-03T00:00:00-11:00"
)

// applyDatedRule applies a file with one rule, and returns how many rules are active afterwards.
func (s *testService) applyDatedRule(expires string) (active int) {
	s.t.Helper()
	const rule = `{"from":"tag:a","to":"10.1.0.1","expires":%q}`
	s.apply(`"remove":true,"rules":{"defaults":{"networks":"deny"},"rules":[`+rule+`]}`, expires)
	for _, r := range must(s.Rulebook.Current()).Rules {
		if r.IsActive() {
			active++
		}
	}
	return active
}

func TestRemovedRuleStaysAwayInEachTimeZone(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		s.applyDatedRule(inBerlin)
		s.changeRules(api.RuleChange{Remove: []string{must(s.store.Rulebook()).Rules[0].ID}})
		for _, expires := range []string{inUTC, inKathmandu, inKiritimati, inPagoPago, inBerlin} {
			if s.applyDatedRule(expires) != 0 {
				t.Fatalf("the apply with the expiry %s has added the removed rule", expires)
			}
		}

		time.Sleep(time.Until(must(time.Parse(time.RFC3339, inKiritimati))))
		s.applyDatedRule(inKiritimati)
		if s.applyDatedRule(inPagoPago) != 0 {
			t.Fatal("the removed rule is back, after an apply in a zone where its date is over")
		}

		if s.applyDatedRule("2000-01-04T00:00:00Z") != 1 {
			t.Error("the apply with the next day's date has not added its rule")
		}
	})
}

func TestDisabledRuleStaysDisabledInEachTimeZone(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		s.applyDatedRule(inBerlin)
		s.changeRules(api.RuleChange{Disable: []string{must(s.store.Rulebook()).Rules[0].ID}})
		for _, expires := range []string{inUTC, inPagoPago, inBerlin} {
			if s.applyDatedRule(expires) != 0 {
				t.Fatalf("the apply with the expiry %s has enabled the disabled rule", expires)
			}
		}
	})
}
