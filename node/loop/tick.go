package loop

import "time"

// Period is the time between two looks at things that seldom change and cannot tell when they do.
const Period = 3 * time.Second

// Until returns the time to the next multiple of period on the wall clock: more than zero and at most period. Loops that
// wait for it wake together, if their periods are multiples of [Period].
func Until(period time.Duration) time.Duration {
	now := time.Now().Round(0)
	return now.Truncate(period).Add(period).Sub(now)
}

// After is [time.After] for [Until].
//
// A timer that wakes a Go program costs about five context switches, however little follows: the poller, a second thread that
// looks for work, and the runtime's monitor all get up. Timers that are due at the same instant share them.
func After(period time.Duration) <-chan time.Time { return time.After(Until(period)) }
