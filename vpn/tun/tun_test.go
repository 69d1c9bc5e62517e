package tun

import (
	"math"
	"testing"
)

func TestQueuesFollowProcessorsAndMemory(t *testing.T) {
	for _, c := range []struct {
		processors int
		memory     int64
		want       int
	}{
		{1, math.MaxInt64, 1},
		{64, math.MaxInt64, 64},
		{384, math.MaxInt64, 256},
		{64, 128 << 20, 8},
		{64, 1 << 20, 1},
	} {
		if got := queuesFor(c.processors, c.memory); got != c.want {
			t.Errorf("%d queues for %d processors and %d bytes, want %d", got, c.processors, c.memory, c.want)
		}
	}
}
