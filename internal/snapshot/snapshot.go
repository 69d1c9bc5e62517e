// Package snapshot notices that a virtual machine may have been restored from a snapshot with memory.
//
// A restored process repeats what it did after the snapshot was taken, with the same keys and counters. Nothing in its
// memory shows that, and its monotonic clock continues from the snapshot. So each sign comes from outside: a clock that
// the snapshot does not include has moved ahead, or the hypervisor has changed the VM generation ID. A sign is no
// proof: a corrected clock and a suspended host look the same.
package snapshot

import "time"

// Sign is a reason to believe that the machine was restored, as a phrase for the log.
type Sign string

// The values of Sign.
const (
	WallClock     Sign = "the wall clock jumped forward"
	HardwareClock Sign = "the hardware clock jumped forward"
	Generation    Sign = "the VM generation ID changed"
	Peer          Sign = "another gateway has received heartbeats that this process has not sent yet"
)

// Clock finds the steps of a clock, by comparing the clock with the monotonic clock. The zero value is ready to use.
type Clock struct{ reading, monotonic time.Time }

// Step records a reading of both clocks, and returns how much more the clock has advanced than the monotonic clock
// since the last call. The result is negative if the clock was set back, and zero for the first call.
func (c *Clock) Step(reading, monotonic time.Time) time.Duration {
	last := *c
	*c = Clock{reading.Round(0), monotonic}
	if last.monotonic.IsZero() {
		return 0
	}
	return c.reading.Sub(last.reading) - monotonic.Sub(last.monotonic)
}
