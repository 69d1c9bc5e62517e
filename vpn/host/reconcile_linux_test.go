package host

import (
	"errors"
	"testing"
	"time"
)

func TestRepairs(t *testing.T) {
	table := []Part{PartTable}
	for _, test := range []struct {
		name    string
		every   time.Duration
		changed []Part
		err     error
		fault   int // at which look it begins; 0: never
	}{
		{"reloads now and then", 2 * time.Second, table, nil, 0},
		{"a fight", settleTime, table, nil, streakLimit},
		{"a refusal", settleTime, nil, errors.New("refused"), failureLimit},
	} {
		var r repairs
		now, looks, lines := time.Now(), 0, 0
		for end := now.Add(time.Minute); now.Before(end); {
			pause, shouldLog := r.add(now, test.changed, test.err)
			if looks++; (r.fault != nil) != (test.fault > 0 && looks >= test.fault) {
				t.Fatalf("%s: fault at look %d: %v", test.name, looks, r.fault)
			}
			if shouldLog {
				lines++
			}
			now = now.Add(max(pause, test.every))
		}
		if looks > 40 || lines != len(test.changed) {
			t.Errorf("%s: %d looks and %d log lines in a minute", test.name, looks, lines)
		}
		if r.add(now, nil, nil); r.fault != nil {
			t.Errorf("%s: the fault outlasts its cause", test.name)
		}
	}
}
