package loop

import (
	"sync"
	"time"
)

// FallbackStep is how often a [Fallback] decides whether to go on waiting.
const FallbackStep = 500 * time.Millisecond

// A Fallback calls functions that may hang, as on a disk, for callers that must not. The zero value is ready for use,
// and is safe for concurrent use.
type Fallback[T any] struct {
	mu        sync.Mutex // guards the fields below
	calls     uint64     // number of calls that have begun
	lastCall  uint64     // the call whose result is in the field below
	last      T
	abandoned int // number of running calls for which nobody waits
}

// Call runs fn in a goroutine, and returns its result, which is shared with later callers. After each FallbackStep it
// calls giveUp, and returns the result of Last if giveUp returns true. While a call that was given up runs, Call does
// not run fn, and returns the result of Last at once.
func (f *Fallback[T]) Call(fn func() T, giveUp func() bool) T {
	f.mu.Lock()
	f.calls++
	call := f.calls
	hangs := f.abandoned > 0
	f.mu.Unlock()
	if hangs {
		return f.Last()
	}
	done := make(chan T, 1)
	go func() { done <- f.record(call, fn()) }() // nothing can end a call that hangs
	for waiting := true; waiting; waiting = !giveUp() {
		select {
		case result := <-done:
			return result
		case <-time.After(FallbackStep):
		}
	}
	f.addAbandoned(1)
	go func() {
		<-done
		f.addAbandoned(-1)
	}()
	return f.Last()
}

// Last returns the result of the newest call that has ended, or the zero value.
func (f *Fallback[T]) Last() T {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.last
}

func (f *Fallback[T]) record(call uint64, result T) T {
	f.mu.Lock()
	defer f.mu.Unlock()
	if call > f.lastCall {
		f.lastCall = call
		f.last = result
	}
	return result
}

func (f *Fallback[T]) addAbandoned(n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.abandoned += n
}
