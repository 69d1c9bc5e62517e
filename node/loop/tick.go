package loop

import "time"

// Period is the polling interval for state that seldom changes and has no change notification.
const Period = 3 * time.Second

// Until returns the time to the next multiple of period on the wall clock. The result is more than zero and at most period.
// Loops that wait this long wake at the same instant, provided that their periods are multiples of [Period].
func Until(period time.Duration) time.Duration {
	now := time.Now().Round(0)
	return now.Truncate(period).Add(period).Sub(now)
}

// After is like [time.After], but fires at the next multiple of period (see [Until]).
//
// Waking a Go program costs about five context switches, even if it then does little work: the poller, a second thread that
// looks for work, and the runtime's monitor all wake up. Timers that fire at the same instant share this cost.
func After(period time.Duration) <-chan time.Time { return time.After(Until(period)) }
