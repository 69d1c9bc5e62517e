package access

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/fault"
)

// hashTime is how long a hash takes that runs on two cores.
const hashTime = 100 * time.Millisecond

// flood tries wrong passwords of anna, 100 a second from some addresses, while during runs. It returns the share of the time
// that went into hashing.
func flood(t *testing.T, l *limits, addresses int, during func()) float64 {
	ctx, stop := context.WithCancel(t.Context())
	var g sync.WaitGroup
	var hashes, running atomic.Int64
	wrong := func() error {
		hashes.Add(1)
		if running.Add(1) > 1 {
			t.Error("two hashes at once")
		}
		defer running.Add(-1)
		time.Sleep(hashTime)
		return errWrongPassword
	}
	began := time.Now()
	g.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			g.Go(func() { _ = l.try(ctx, attempt{name: "anna", host: fmt.Sprint("bad", i%addresses)}, l.hashes, wrong) })
			time.Sleep(10 * time.Millisecond)
		}
	})
	during()
	stop()
	g.Wait()
	return float64(time.Duration(hashes.Load())*hashTime) / float64(time.Since(began))
}

func TestFloodLocksNobodyOut(t *testing.T) {
	for _, addresses := range []int{1, 250} {
		synctest.Test(t, func(t *testing.T) {
			l := newLimits(time.Now)
			l.hashes.rest = func(took time.Duration) time.Duration { return restOnCores(took, 2) }
			logIn := func(a attempt, within time.Duration) {
				began := time.Now()
				err := l.try(t.Context(), a, l.hashes, func() error { time.Sleep(hashTime); return nil })
				t.Logf("%d addresses, %+v: %v", addresses, a, time.Since(began))
				if err != nil {
					t.Errorf("during a flood from %d addresses, the login %+v fails: %v", addresses, a, err)
				}
				if took := time.Since(began); took > within {
					t.Errorf("during a flood from %d addresses, the login %+v takes %v, want at most %v", addresses, a, took, within)
				}
			}
			share := flood(t, l, addresses, func() {
				time.Sleep(time.Second) // most addresses of the flood have had no failure yet
				logIn(attempt{name: "anna", host: "home"}, 5*time.Second)
				time.Sleep(10 * time.Second)
				logIn(attempt{name: "anna", host: "home"}, time.Second)
				logIn(attempt{name: "anna", host: "bad0", browser: "known"}, time.Second)
			})
			if cores := 2 * share; cores > 0.55 {
				t.Errorf("a flood from %d addresses takes %.2f cores, want at most 0.55", addresses, cores)
			}
		})
	}
}

// Only wrong passwords count, and a lockout is confined to one name at one host, or to one browser.
func TestLockout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const tries = 40
		l := newLimits(time.Now)
		// try makes n attempts whose check has the given result, and returns how many were checked.
		try := func(a attempt, n int, result error) (checks int) {
			for range n {
				_ = l.try(t.Context(), a, l.hashes, func() error { checks++; return result })
			}
			return checks
		}
		anna := attempt{name: "anna", host: "x"}
		known := attempt{name: "anna", host: "x", browser: "known"}
		stolen := attempt{name: "anna", host: "x", browser: "stolen"}
		for _, step := range []struct {
			name    string
			attempt attempt
			result  error
			want    int
		}{
			{name: "an outage", attempt: anna, result: errors.New("the directory is down"), want: tries},
			{name: "the right password", attempt: anna, want: tries},
			{name: "a wrong password", attempt: anna, result: errWrongPassword, want: maxNameFailures},
			{name: "the name in capitals, which a directory accepts", attempt: attempt{name: "ANNA", host: "x"}, want: 0},
			{name: "another name", attempt: attempt{name: "bob", host: "x"}, want: tries},
			{name: "a known browser", attempt: known, want: tries},
			{name: "a stolen cookie", attempt: stolen, result: errWrongPassword, want: maxNameFailures},
			{name: "the known browser again", attempt: known, want: tries},
		} {
			if got := try(step.attempt, tries, step.result); got != step.want {
				t.Errorf("%s: %d of %d attempts were checked, want %d", step.name, got, tries, step.want)
			}
		}

		sprayed := 0
		for i := range 100 {
			sprayed += try(attempt{name: fmt.Sprint(i), host: "y"}, 1, errWrongPassword)
		}
		if sprayed != maxHostFailures {
			t.Errorf("%d names were checked for one host, want %d", sprayed, maxHostFailures)
		}

		time.Sleep(lockout)
		if try(anna, 1, nil) != 1 {
			t.Error("the lockout has not ended")
		}
	})
}

// No slot is lost, whichever way waiting ends.
func TestQueueKeepsItsSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := &queue{free: 2, rest: func(time.Duration) time.Duration { return 0 }}
		var g sync.WaitGroup
		var busy atomic.Int64
		for i := range 2 * maxWaiting {
			g.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i%15)*time.Second) // as slots come free
				defer cancel()
				err := q.do(ctx, func() int { return i }, func() error { time.Sleep(time.Second); return nil })
				if codeOf(err) == fault.TooMany {
					busy.Add(1)
				}
			})
		}
		g.Wait()
		synctest.Wait()
		if q.free != 2 {
			t.Errorf("%d slots are free, want 2", q.free)
		}
		if len(q.waiting) != 0 {
			t.Errorf("%d requests wait, want none", len(q.waiting))
		}
		if n := busy.Load(); n < maxWaiting/2 {
			t.Errorf("%d requests were refused, want at least %d", n, maxWaiting/2)
		}
	})
}
