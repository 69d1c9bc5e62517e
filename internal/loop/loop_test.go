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
		// The timers start at different moments within one period.
		time.Sleep(123 * time.Millisecond)
		first := After(Period)
		time.Sleep(time.Second)
		second := After(Period)
		if a, b := <-first, <-second; !a.Equal(b) {
			t.Errorf("the timers fire at %v and at %v, want the same instant", a, b)
		}
		if d := Until(Period); d != Period {
			t.Errorf("at a tick, Until(Period) = %v, want %v", d, Period)
		}
	})
}

func TestCollectionIsDue(t *testing.T) {
	const mb = 1 << 20
	now := time.Now()
	for _, c := range []struct {
		name             string
		scanned, garbage uint64
		after            time.Duration
		due              bool
	}{
		{name: "small heap, little garbage", scanned: 3 * mb, garbage: mb / 2, after: time.Hour},
		{name: "small heap, enough garbage", scanned: 3 * mb, garbage: mb, after: Period, due: true},
		{name: "large heap, little garbage", scanned: 200 * mb, garbage: 39 * mb, after: time.Hour},
		{name: "large heap, too soon", scanned: 200 * mb, garbage: 1000 * mb, after: 9 * time.Second},
		{name: "large heap, enough garbage and time", scanned: 200 * mb, garbage: 40 * mb, after: 10 * time.Second, due: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			last := collection{at: now, allocated: 5 * mb, scanned: c.scanned}
			if got := last.isDueAgain(last.allocated+c.garbage, now.Add(c.after)); got != c.due {
				t.Errorf("isDueAgain = %t, want %t", got, c.due)
			}
		})
	}
}

func TestSleepReturnsTheCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Minute, io.EOF)
		defer cancel()
		start := time.Now()
		if err := Sleep(ctx, time.Second); err != nil {
			t.Errorf("Sleep within the deadline = %v, want nil", err)
		}
		if err := Sleep(ctx, time.Hour); err != io.EOF {
			t.Errorf("Sleep beyond the deadline = %v, want the cause %v", err, io.EOF)
		}
		if took := time.Since(start); took != time.Minute {
			t.Errorf("Sleep returns after %v, want at the deadline of 1m", took)
		}
	})
}

func TestFollowWakesForRelevantChanges(t *testing.T) {
	var publish func([]int)
	wake := make(chan struct{}, 1)
	Follow(func(f func([]int)) { publish = f }, func(n int) bool { return n < 0 }, wake)
	publish([]int{1, 2})
	if len(wake) != 0 {
		t.Error("woken by irrelevant changes")
	}
	publish([]int{1, -2})
	publish([]int{-3})
	if len(wake) != 1 {
		t.Error("not woken by relevant changes")
	}
}

func TestPending(t *testing.T) {
	p := NewPending[string]()
	p.Add()
	if len(p.C) != 0 {
		t.Error("woken without a key")
	}
	p.Add("a", "a")
	if got, want := p.Take(), []string{"a"}; !slices.Equal(got, want) {
		t.Errorf("Take() = %q, want %q", got, want)
	}
	if got := p.Take(); len(got) != 0 {
		t.Errorf("second Take() = %q, want no keys", got)
	}
	if len(p.C) != 1 {
		t.Errorf("%d wake-ups are waiting, want 1", len(p.C))
	}
}
