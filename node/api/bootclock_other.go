//go:build !linux

package api

import "time"

// bootClock is not implemented here. A client still hangs up at its deadline.
func bootClock() (name string, now time.Duration) { return "", 0 }
