package tun

import (
	"math"
	"testing"
)

func TestQueuesFollowProcessorsAndMemory(t *testing.T) {
	for _, c := range []struct {
		name       string
		processors int
		memory     int64
		want       int
	}{
		{"one processor", 1, math.MaxInt64, 1},
		{"one queue for each processor", 64, math.MaxInt64, 64},
		{"the kernel's limit", 384, math.MaxInt64, 256},
		{"little memory", 64, 128 << 20, 8},
		{"never no queue", 64, 1 << 20, 1},
	} {
		if got := queuesFor(c.processors, c.memory); got != c.want {
			t.Errorf("%s: queuesFor(%d, %d) = %d, want %d", c.name, c.processors, c.memory, got, c.want)
		}
	}
}
