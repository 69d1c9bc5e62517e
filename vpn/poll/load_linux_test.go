package poll

import (
	"testing"
	"time"
)

// The rows are consecutive measurements, because the state depends on the last one.
func TestLoadIsBusyOnlyWhenShortOfTime(t *testing.T) {
	var l load
	var now, used time.Duration
	for _, step := range []struct {
		name                string
		percent, processors int // percent of one processor
		busy                bool
	}{
		{"idle", 10, 1, false},
		{"between the thresholds, rising", 50, 1, false},
		{"above the upper threshold", 70, 1, true},
		{"between the thresholds, falling", 50, 1, true},
		{"below the lower threshold", 30, 1, false},
		{"half of two processors", 100, 2, false},
		{"most of two processors", 150, 2, true},
		{"little of eight processors", 150, 8, false},
	} {
		now += loadPeriod
		used += loadPeriod * time.Duration(step.percent) / 100
		l.measure(now, used, step.processors)
		if got := l.isBusy(now); got != step.busy {
			t.Errorf("%s: isBusy = %v, want %v", step.name, got, step.busy)
		}
	}
}

func TestReaderNapsOnlyWhenBusy(t *testing.T) {
	defer func() { processLoad = load{} }()
	processLoad.began.Store(1 << 62) // no measurement ends
	for _, busy := range []bool{false, true} {
		processLoad.busy.Store(busy)
		reader, _, w := pipe(t, new(int))
		reader.pacer = pacer{spacing: dense, wokeAt: 1 << 62} // in the middle of a dense stream
		reader.waiting = true
		w.Write([]byte{0})
		if err := reader.Wait(); err != nil {
			t.Fatal(err)
		}
		if got := reader.pacer.naps(); got != busy {
			t.Errorf("process busy %v: naps = %v, want %v", busy, got, busy)
		}
	}
}
