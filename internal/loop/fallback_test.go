package loop

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// takes returns a function that returns result after d.
func takes(d time.Duration, result string) func() string {
	return func() string {
		time.Sleep(d)
		return result
	}
}

func never() bool { return false }

func always() bool { return true }

// Two calls overlap, and the older call ends last. Its caller gets its result, but Last must not go back to it.
func TestFallbackKeepsTheNewerResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f Fallback[string]
		var older sync.WaitGroup
		older.Go(func() {
			if got := f.Call(takes(time.Minute, "older"), never); got != "older" {
				t.Errorf("the older Call = %q, want older", got)
			}
		})
		synctest.Wait()
		f.Call(takes(0, "newer"), never)
		older.Wait()
		if got := f.Last(); got != "newer" {
			t.Errorf("Last() = %q, want newer", got)
		}
	})
}

// A hanging disk must not cost a further goroutine for each call.
func TestFallbackStartsNoCallWhileOneHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f Fallback[string]
		f.Call(takes(0, "first"), never)
		if got := f.Call(takes(time.Minute, "slow"), always); got != "first" {
			t.Errorf("Call that is given up = %q, want the last result, first", got)
		}
		if got := f.Call(takes(0, "meanwhile"), never); got != "first" {
			t.Errorf("Call while another hangs = %q, want the last result, first", got)
		}

		time.Sleep(time.Minute) // the slow call ends
		if got := f.Last(); got != "slow" {
			t.Errorf("after the slow call has ended, Last() = %q, want slow", got)
		}
		if got := f.Call(takes(0, "later"), never); got != "later" {
			t.Errorf("after the slow call has ended, Call = %q, want later", got)
		}
	})
}
