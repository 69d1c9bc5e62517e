//go:build !linux

package api

import "time"

// bootClock is not implemented on this platform. A client still disconnects at its deadline.
func bootClock() (name string, now time.Duration) { return "", 0 }
