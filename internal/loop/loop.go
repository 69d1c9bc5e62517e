// Package loop provides the building blocks of background loops: waking, waiting and following changes. It also keeps
// an idle process from using CPU and memory. It imports no other package of this module, so any package may import it.
//
// A wake channel is a chan struct{} of capacity 1. Several wake-ups that arrive before the loop receives count as one.
package loop

import (
	"context"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Wake signals a wake channel. It never blocks.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Sleep waits until d has passed or ctx is done. It returns [context.Cause] of ctx, which is nil unless ctx is done.
func Sleep(ctx context.Context, d time.Duration) error {
	Wait(ctx, nil, time.After(d))
	return context.Cause(ctx)
}

// Wait returns true when it has received from wake or timer, and false when ctx is done. Either channel may be nil.
func Wait(ctx context.Context, wake <-chan struct{}, timer <-chan time.Time) bool {
	select {
	case <-ctx.Done():
		return false
	case <-wake:
	case <-timer:
	}
	return true
}

// Receive yields the values from c until ctx is done. The channel must not be closed.
func Receive[T any](ctx context.Context, c <-chan T) iter.Seq[T] {
	return func(yield func(T) bool) {
		for {
			select {
			case <-ctx.Done():
				return
			case v := <-c:
				if !yield(v) {
					return
				}
			}
		}
	}
}

// Follow subscribes to batches of changes, such as the commits of the store, and signals wake after each batch that
// contains a relevant change.
func Follow[T any](subscribe func(func([]T)), relevant func(T) bool, wake chan<- struct{}) {
	subscribe(func(changes []T) {
		if slices.ContainsFunc(changes, relevant) {
			Wake(wake)
		}
	})
}

// Pending is the set of keys that a loop has yet to process. It is safe for concurrent use.
type Pending[K comparable] struct {
	C chan struct{} // wake channel, signalled by Add

	mu   sync.Mutex
	keys map[K]struct{}
}

// NewPending returns an empty set.
func NewPending[K comparable]() *Pending[K] {
	return &Pending[K]{C: make(chan struct{}, 1), keys: map[K]struct{}{}}
}

// Add adds keys and signals C, unless keys is empty. It does not wait for the loop.
func (p *Pending[K]) Add(keys ...K) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, k := range keys {
		p.keys[k] = struct{}{}
		Wake(p.C)
	}
}

// Take empties the set and returns its keys in no particular order.
func (p *Pending[K]) Take() []K {
	p.mu.Lock()
	keys := p.keys
	p.keys = map[K]struct{}{} // clear would keep the memory of a large batch
	p.mu.Unlock()
	return slices.Collect(maps.Keys(keys))
}

// Period is the polling interval for state that seldom changes and has no change notification.
const Period = 3 * time.Second

var phase atomic.Int64 // a duration; see RandomizePhase

// RandomizePhase shifts the clock of [Until] by up to [Period], for the whole process. Otherwise all gateways would
// probe each other at the same instant, and gateways that share a host would delay each other's heartbeats.
func RandomizePhase() { phase.Store(-int64(rand.N(Period))) }

// Until returns the time to the next multiple of period on the wall clock. The result is more than zero and at most
// period. Loops that wait this long wake at the same instant, provided that their periods are multiples of [Period].
func Until(period time.Duration) time.Duration {
	now := time.Now().Round(0).Add(time.Duration(phase.Load()))
	return now.Truncate(period).Add(period).Sub(now)
}

// After is like [time.After], but fires at the next multiple of period (see [Until]).
//
// Waking a Go program costs about five context switches, even if it then does little work: the poller, a second thread
// that looks for work, and the runtime's monitor all wake up. Timers that fire at the same instant share this cost.
func After(period time.Duration) <-chan time.Time { return time.After(Until(period)) }

// CacheTTL returns how long to cache a result, given the time that it took to compute. The TTL is chosen so that
// continuous requests cost 1 % of a core.
func CacheTTL(took time.Duration) time.Duration { return min(100*took, 10*time.Second) }
