package alert

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

// A regular poll may come while the links of a gateway that was cut off are still returning. What the poll finds then must not
// become an alert when the gateway trusts its view again.
func TestPollIsRepeatedBeforeDoubtEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		found := []api.Check{problem.NetworkUnreachable.About("lan", "is unreachable", "")}
		cfg := Config{Now: time.Now, EarliestNow: time.Now, Checks: func(problem.Depth) []api.Check { return found }}
		m := &Manager{
			cfg:             cfg,
			settings:        &settings{rules: catalogue},
			notificationLog: newNotificationLog(cfg.Cluster),
			doubtEnds:       time.Now().Add(rejoinTime),
		}
		m.pollIfDue()
		if len(m.polled) != 1 {
			t.Fatalf("the first poll has found %v, want one problem", m.polled)
		}
		found = nil
		time.Sleep(rejoinTime)
		m.pollIfDue()
		if len(m.polled) != 0 {
			t.Errorf("when the doubt ends, the last poll has found %v, want nothing", m.polled)
		}
	})
}
