package access

import (
	"fmt"
	"maps"
	"net/netip"
	"sync"
	"time"
)

// hostOf returns the key under which attempts from an address are counted: the address, or its /64 if it is global
// IPv6.
func hostOf(from netip.Addr) string {
	from = from.Unmap().WithZone("")
	if from.Is6() && !from.IsLinkLocalUnicast() && !from.IsPrivate() && !from.IsLoopback() {
		p, _ := from.Prefix(64) // never fails for IPv6
		return p.String()
	}
	return from.String()
}

// FailureCounter counts attempts to guess a secret, by source. An attempt counts as a failure as soon as it begins, so
// that concurrent attempts cannot bypass the limit.
type FailureCounter struct {
	Limit   int           // number of consecutive failures that lock a source out; 0 means no limit
	Lockout time.Duration // length of a lockout, counted from the last failure; failures also expire after this time

	mu       sync.Mutex // guards bySource
	bySource map[string]failureCount
}

// maxSources limits the size of bySource; the oldest entry is dropped, which ends its lockout early.
const maxSources = 8192

// failureCount is a number of failures in a row.
type failureCount struct {
	n     int
	last  time.Time
	limit int // the lowest limit under which any of the attempts was made
}

func (f failureCount) unexpired(now time.Time, lockout time.Duration) failureCount {
	if now.Sub(f.last) >= lockout {
		return failureCount{}
	}
	return f
}

// Begin counts an attempt. If the source is locked, it returns the remaining lockout.
func (c *FailureCounter) Begin(source string, now time.Time) time.Duration {
	return c.beginWithin(c.Limit, source, now)
}

// beginWithin is like Begin with a lower limit. That limit then applies to all attempts of the source, until its
// failures expire.
func (c *FailureCounter) beginWithin(limit int, source string, now time.Time) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bySource == nil {
		c.bySource = map[string]failureCount{}
	}
	maps.DeleteFunc(c.bySource, func(_ string, f failureCount) bool { return f.unexpired(now, c.Lockout).n == 0 })
	one := c.bySource[source]
	if one.n > 0 {
		limit = min(limit, one.limit)
	}
	if limit > 0 && one.n >= limit {
		return one.last.Add(c.Lockout).Sub(now)
	}
	if one.n == 0 && len(c.bySource) >= maxSources {
		delete(c.bySource, c.oldest())
	}
	c.bySource[source] = failureCount{one.n + 1, now, limit}
	return 0
}

// oldest returns the source whose last attempt is the longest ago. c.mu is held.
func (c *FailureCounter) oldest() (source string) {
	var last time.Time
	for k, f := range c.bySource {
		if last.IsZero() || f.last.Before(last) {
			source = k
			last = f.last
		}
	}
	return source
}

// Failures returns the current failure count of source, including unfinished attempts.
func (c *FailureCounter) Failures(source string, now time.Time) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bySource[source].unexpired(now, c.Lockout).n
}

// Succeed records a successful attempt and clears the failures of source.
func (c *FailureCounter) Succeed(source string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.bySource, source)
}

// Cancel undoes Begin for an attempt that was not checked.
func (c *FailureCounter) Cancel(source string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f := c.bySource[source]; f.n > 1 {
		c.bySource[source] = failureCount{f.n - 1, f.last, f.limit}
	} else {
		delete(c.bySource, source)
	}
}

// Minutes formats a duration in whole minutes, rounded up.
func Minutes(d time.Duration) string {
	if n := int((d + time.Minute - 1) / time.Minute); n != 1 {
		return fmt.Sprintf("%d minutes", n)
	}
	return "1 minute"
}
