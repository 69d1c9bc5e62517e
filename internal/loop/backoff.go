package loop

import "time"

// Backoff describes delays that double from Min up to Max. It has no state: the caller keeps the last delay, or counts
// failures.
type Backoff struct{ Min, Max time.Duration }

// Next returns the delay that follows the given delay. Next(0) is Min.
func (b Backoff) Next(last time.Duration) time.Duration { return min(max(2*last, b.Min), b.Max) }

// Doubled returns Min doubled n times, but at most Max. It returns Min if n is negative.
func (b Backoff) Doubled(n int) time.Duration {
	n = max(n, 0)
	if b.Min > b.Max>>n {
		return b.Max
	}
	return b.Min << n
}
