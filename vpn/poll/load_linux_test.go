package poll

import (
	"testing"
	"time"
)

func TestLoadIsBusyOnlyWhenShortOfTime(t *testing.T) {
	var l load
	var now, used time.Duration
	for i, step := range []struct {
		percent, processors int // percent of one processor
		busy                bool
	}{{10, 1, false}, {50, 1, false}, {70, 1, true}, {50, 1, true}, {30, 1, false}, {100, 2, false}, {150, 2, true}, {150, 8, false}} {
		now, used = now+loadPeriod, used+loadPeriod*time.Duration(step.percent)/100
		if l.measure(now, used, step.processors); l.isBusy(now) != step.busy {
			t.Errorf("step %d: %+v is wrong", i, step)
		}
	}
}

func TestReaderNapsOnlyWhenBusy(t *testing.T) {
	defer func() { processLoad = load{} }()
	processLoad.began.Store(1 << 62) // no measurement ends
	for _, busy := range []bool{false, true} {
		processLoad.busy.Store(busy)
		reader, _, w := pipe(t, new(int))
		reader.pacer, reader.waiting = pacer{spacing: dense, wokeAt: 1 << 62}, true
		w.Write([]byte{0})
		if err := reader.Wait(); err != nil || reader.pacer.naps() != busy {
			t.Errorf("busy %v: naps %v, error %v", busy, reader.pacer.naps(), err)
		}
	}
}
