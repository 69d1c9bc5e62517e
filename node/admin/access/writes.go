package access

import (
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"gatemesh/node/api"
)

// Every write is replicated and stays in the audit log for months, so each gateway rate-limits the writes that need no special
// role. Logging out and removing a device are never refused: each undoes a write that was counted.
const (
	writeBurst    = 60
	writeInterval = time.Minute // after the burst
)

// Kinds of writes. Each has its own budget, so that a person who has made too many changes can still log in.
const (
	loginWrites  = "logins"
	changeWrites = "changes"
)

// writeLimits has a token bucket for each person and kind of write. The zero value is ready to use.
type writeLimits struct {
	mu      sync.Mutex // guards buckets
	buckets map[[2]string]*rate.Limiter
}

// take counts a write by person, an [api.Caller.ID], or returns an *api.Error with the code TooMany.
func (w *writeLimits) take(person, kind string, now time.Time) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.buckets == nil {
		w.buckets = map[[2]string]*rate.Limiter{}
	}
	key := [2]string{person, kind}
	if w.buckets[key] == nil {
		w.buckets[key] = rate.NewLimiter(rate.Every(writeInterval), writeBurst)
	}
	if !w.buckets[key].AllowN(now, 1) {
		return tooManyWrites(kind)
	}
	return nil
}

// check is like take, but does not count a write.
func (w *writeLimits) check(person, kind string, now time.Time) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if b := w.buckets[[2]string{person, kind}]; b != nil && b.TokensAt(now) < 1 {
		return tooManyWrites(kind)
	}
	return nil
}

func tooManyWrites(kind string) error {
	return api.Errorf(api.TooMany, "try again in a minute", "your account has made too many %s", kind)
}

// prune deletes the buckets that are full.
func (w *writeLimits) prune(now time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	maps.DeleteFunc(w.buckets, func(_ [2]string, b *rate.Limiter) bool { return b.TokensAt(now) >= writeBurst })
}
