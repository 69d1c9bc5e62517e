package loop

import (
	"context"
	"io"
	"slices"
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

func TestSleepReturnsTheCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Minute, io.EOF)
		defer cancel()
		start := time.Now()
		if first, second := Sleep(ctx, time.Second), Sleep(ctx, time.Hour); first != nil || second != io.EOF || time.Since(start) != time.Minute {
			t.Errorf("got %v and %v after %v", first, second, time.Since(start))
		}
	})
}

func TestFollowWakesForRelevantChanges(t *testing.T) {
	var publish func([]int)
	wake := make(chan struct{}, 1)
	Follow(func(f func([]int)) { publish = f }, func(n int) bool { return n < 0 }, wake)
	if publish([]int{1, 2}); len(wake) != 0 {
		t.Error("woken by irrelevant changes")
	}
	publish([]int{1, -2})
	if publish([]int{-3}); len(wake) != 1 {
		t.Error("not woken by relevant changes")
	}
}

func TestPending(t *testing.T) {
	p := NewPending[string]()
	if p.Add(); len(p.C) != 0 {
		t.Error("woken without a key")
	}
	p.Add("a", "a")
	if first, second := p.Take(), p.Take(); len(p.C) != 1 || !slices.Equal(first, []string{"a"}) || len(second) != 0 {
		t.Errorf("took %q, then %q; %d wake-ups", first, second, len(p.C))
	}
}
