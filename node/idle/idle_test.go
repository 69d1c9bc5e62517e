package idle

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestLoopsWakeTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(123 * time.Millisecond)
		first := After(Period)
		time.Sleep(time.Second)
		second := After(Period)
		if a, b := <-first, <-second; !a.Equal(b) {
			t.Errorf("one wakes at %v, the other at %v", a, b)
		}
		if d := Until(Period); d != Period {
			t.Errorf("%v from one tick to the next", d)
		}
	})
}

func TestCollectionIsDue(t *testing.T) {
	const mb = 1 << 20
	now := time.Now()
	for _, c := range []struct {
		scanned, garbage uint64
		after            time.Duration
		due              bool
	}{
		{3 * mb, mb / 2, time.Hour, false},
		{3 * mb, mb, Period, true},
		{64 * mb, 2 * mb, time.Hour, false},
		{64 * mb, 1000 * mb, time.Minute, false},
		{64 * mb, 4 * mb, 64 * time.Second, true},
	} {
		if got := (collection{now, 5 * mb, c.scanned}).isDueAgain(5*mb+c.garbage, now.Add(c.after)); got != c.due {
			t.Errorf("%+v: %v", c, got)
		}
	}
}
