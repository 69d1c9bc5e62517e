package host

import (
	"errors"
	"testing"
	"time"
)

// Repairs count as a fault only if they follow each other closely or keep failing, and a fault slows the checks down.
func TestRepairs(t *testing.T) {
	table := []Part{PartTable}
	for _, test := range []struct {
		name    string
		every   time.Duration
		changed []Part
		err     error
		fault   int // the check at which a fault begins; 0: never
	}{
		{name: "a reload now and then", every: 2 * time.Second, changed: table},
		{name: "another program keeps undoing the repair", every: settleTime, changed: table, fault: streakLimit},
		{name: "the kernel refuses the repair", every: settleTime, err: errors.New("refused"), fault: failureLimit},
	} {
		t.Run(test.name, func(t *testing.T) {
			var r repairs
			var checks, lines int
			now := time.Now()
			for end := now.Add(time.Minute); now.Before(end); {
				pause, shouldLog := r.add(now, test.changed, test.err)
				checks++
				if want := test.fault > 0 && checks >= test.fault; (r.fault != nil) != want {
					t.Fatalf("at check %d the fault is %v, want a fault: %t", checks, r.fault, want)
				}
				if shouldLog {
					lines++
				}
				now = now.Add(max(pause, test.every))
			}
			if checks > 40 {
				t.Errorf("%d checks in a minute, want at most 40", checks)
			}
			if lines != len(test.changed) {
				t.Errorf("%d log lines in a minute, want %d", lines, len(test.changed))
			}
			r.add(now, nil, nil)
			if r.fault != nil {
				t.Errorf("after a check without a repair, the fault is %v, want nil", r.fault)
			}
		})
	}
}
