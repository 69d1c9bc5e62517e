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
		if hashes.Add(1); running.Add(1) > 1 {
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
				if err != nil || time.Since(began) > within {
					t.Errorf("%d addresses, %+v: %v after %v", addresses, a, err, time.Since(began))
				}
			}
			share := flood(t, l, addresses, func() {
				time.Sleep(time.Second) // most addresses have not shown yet what they are
				logIn(attempt{name: "anna", host: "home"}, 5*time.Second)
				time.Sleep(10 * time.Second)
				logIn(attempt{name: "anna", host: "home"}, time.Second)
				logIn(attempt{name: "anna", host: "bad0", browser: "known"}, time.Second)
			})
			if cores := 2 * share; cores > 0.55 {
				t.Errorf("%d addresses take %.2f cores", addresses, cores)
			}
		})
	}
}

func TestLockout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLimits(time.Now)
		checked := func(a attempt, n int, result error) (checks int) {
			for range n {
				_ = l.try(t.Context(), a, l.hashes, func() error { checks++; return result })
			}
			return checks
		}
		for i, c := range []struct {
			attempt
			result error
			want   int
		}{
			{attempt{"anna", "x", ""}, errors.New("the directory is down"), 40},
			{attempt{"anna", "x", ""}, nil, 40},
			{attempt{"anna", "x", ""}, errWrongPassword, maxNameFailures},
			{attempt{"ANNA", "x", ""}, nil, 0}, // the same person, to a directory
			{attempt{"bob", "x", ""}, nil, 40},
			{attempt{"anna", "x", "known"}, nil, 40},
			{attempt{"anna", "x", "stolen"}, errWrongPassword, maxNameFailures},
			{attempt{"anna", "x", "known"}, nil, 40},
		} {
			if got := checked(c.attempt, 40, c.result); got != c.want {
				t.Errorf("case %d: %d were checked, want %d", i, got, c.want)
			}
		}
		sprayed := 0
		for i := range 100 {
			sprayed += checked(attempt{name: fmt.Sprint(i), host: "y"}, 1, errWrongPassword)
		}
		time.Sleep(lockout)
		if later := checked(attempt{name: "anna", host: "x"}, 1, nil); sprayed != maxHostFailures || later != 1 {
			t.Errorf("%d names were tried from one address; %d later", sprayed, later)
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
		if q.free != 2 || len(q.waiting) != 0 || busy.Load() < maxWaiting/2 {
			t.Errorf("%d slots are free, %d wait, %d were refused", q.free, len(q.waiting), busy.Load())
		}
	})
}
