package rpc

import (
	"crypto/sha256"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// bootClock returns the name of the boot clock and the time since boot. All processes that share the clock get the same
// name. The name is "" if the clock is unavailable.
func bootClock() (name string, now time.Duration) {
	var t unix.Timespec
	if unix.ClockGettime(unix.CLOCK_BOOTTIME, &t) != nil {
		return "", 0
	}
	return bootClockName(), time.Duration(t.Nano())
}

var bootClockName = sync.OnceValue(func() string {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}
	offsets, _ := os.ReadFile("/proc/self/timens_offsets") // missing without time_namespaces(7)
	return fmt.Sprintf("%.8x", sha256.Sum256(append(boot, offsets...)))
})
