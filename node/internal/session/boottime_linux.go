package session

import (
	"time"

	"golang.org/x/sys/unix"
)

// suspended returns the total time that the host has been suspended since boot. Setting the wall clock does not affect
// it.
func suspended() (total time.Duration, known bool) {
	var all, awake unix.Timespec
	if unix.ClockGettime(unix.CLOCK_BOOTTIME, &all) != nil || unix.ClockGettime(unix.CLOCK_MONOTONIC, &awake) != nil {
		return 0, false
	}
	return time.Duration(all.Nano() - awake.Nano()), true
}
