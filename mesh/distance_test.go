package mesh

import (
	"slices"
	"testing"
	"time"
)

func TestDistance(t *testing.T) {
	steady := func(ms, minutes int) []int { return slices.Repeat([]int{ms}, minutes) }
	for _, tt := range []struct {
		name    string
		samples []int // in milliseconds, one in each minute
		want    int64
	}{
		{"too few samples", []int{80, 80}, 0},
		{"long line", []int{140, 83, 300, 80, 85}, 80},
		{"LAN that is overloaded from the start", []int{400, 90, 250, 60, 700, 130, 95}, 0},
		{"LAN with a full queue", slices.Concat(steady(1, 29), steady(200, 29), steady(1, 1), steady(200, 29)), 1},
		{"LAN that is faster than the clock", slices.Concat(steady(0, 29), steady(200, 29)), 0},
		{"one fast round trip", append(steady(200, 5), 1, 200, 200, 200), 1},
		{"gateway that has moved away", slices.Concat(steady(1, 5), steady(90, 60)), 90},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var d distance
			now := time.Unix(1e9, 0)
			for _, ms := range tt.samples {
				d.add(time.Duration(ms)*time.Millisecond, now)
				now = now.Add(time.Minute)
			}
			if got := d.estimate.Milliseconds(); got != tt.want {
				t.Errorf("the estimate is %d ms, want %d", got, tt.want)
			}
		})
	}
}
