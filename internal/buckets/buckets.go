// Package buckets limits the rate of events for each key.
package buckets

import (
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// Limit allows Burst events at once, and then one in each Interval.
type Limit struct {
	Burst    int
	Interval time.Duration
}

// Map has a token bucket for each key, and forgets the buckets that are full. The zero value is ready to use. It is safe
// for concurrent use.
type Map[K comparable] struct {
	mu      sync.Mutex // guards the fields below
	buckets map[K]*rate.Limiter
	pruned  time.Time
}

// Take counts an event, unless the key has used up its limit. It reports whether it has counted the event.
func (m *Map[K]) Take(key K, limit Limit, now time.Time) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.buckets == nil {
		m.buckets = map[K]*rate.Limiter{}
	}
	if now.Sub(m.pruned).Abs() >= limit.Interval {
		m.pruned = now
		maps.DeleteFunc(m.buckets, func(_ K, b *rate.Limiter) bool { return b.TokensAt(now) >= float64(b.Burst()) })
	}
	if m.buckets[key] == nil {
		m.buckets[key] = rate.NewLimiter(rate.Every(limit.Interval), limit.Burst)
	}
	return m.buckets[key].AllowN(now, 1)
}

// IsUsedUp reports whether Take would refuse an event.
func (m *Map[K]) IsUsedUp(key K, now time.Time) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	b := m.buckets[key]
	return b != nil && b.TokensAt(now) < 1
}
