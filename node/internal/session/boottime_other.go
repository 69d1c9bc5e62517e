//go:build !linux

package session

import "time"

// suspended is not implemented on this platform. The function slept compares the clocks instead.
func suspended() (total time.Duration, known bool) { return 0, false }
