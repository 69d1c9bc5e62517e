package bench

import (
	"math"
	"slices"
	"sync"
	"time"
)

// A histogram has one bucket per value in microseconds with three significant digits: 0 to 999, 1000 to 9990, and so on.
const (
	perDecade = 900
	buckets   = 1000 + 9*perDecade // 11 days
)

// histogram counts durations in constant space. The zero value is empty. It is safe for concurrent use.
type histogram struct {
	mu            sync.Mutex
	counts        [buckets]int
	count         int
	sum, min, max time.Duration
}

func bucketOf(d time.Duration) int {
	digits, decade := d.Microseconds(), 0
	for ; digits >= 1000; digits /= 10 {
		decade++
	}
	return min(decade*perDecade+int(digits), buckets-1)
}

// floorOf returns the lower bound of a bucket.
func floorOf(bucket int) time.Duration {
	unit := time.Microsecond
	for ; bucket >= 1000; bucket -= perDecade {
		unit *= 10
	}
	return time.Duration(bucket) * unit
}

func (h *histogram) add(d time.Duration) {
	d = max(d, 0)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.count == 0 || d < h.min {
		h.min = d
	}
	h.counts[bucketOf(d)]++
	h.count, h.sum, h.max = h.count+1, h.sum+d, max(h.max, d)
}

// quantile returns the q-quantile. It overestimates by at most 1 % or one microsecond.
func (h *histogram) quantile(q float64) time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	missing := int(math.Ceil(q * float64(h.count)))
	for i, n := range &h.counts {
		if missing -= n; missing <= 0 {
			return min(floorOf(i+1), h.max)
		}
	}
	return h.max
}

func (h *histogram) summary(key, label string) Distribution {
	d := Distribution{
		key: key, Label: label, Median: milliseconds(h.quantile(0.5)), P90: milliseconds(h.quantile(0.9)), P99: milliseconds(h.quantile(0.99)),
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	d.Count, d.Min, d.Max, d.Histogram = h.count, milliseconds(h.min), milliseconds(h.max), []Bin{}
	// Use the finest scale that fits on a screen. All steps are bucket boundaries.
	for _, steps := range [][]time.Duration{{10, 12, 15, 20, 25, 30, 40, 50, 60, 80}, {10, 15, 20, 30, 50, 70}, {10, 20, 50}} {
		if d.Histogram = h.bins(steps); len(d.Histogram) <= 12 {
			break
		}
	}
	return d
}

// bins returns bins that cover the shortest to the longest duration. Their edges are steps, in microseconds, times powers of
// ten.
func (h *histogram) bins(steps []time.Duration) []Bin {
	all, from := []Bin{}, time.Duration(0)
	for i, unit, left := 0, time.Microsecond, h.count; left > 0; i++ {
		if i == len(steps) {
			i, unit = 0, 10*unit
		}
		to, n := steps[i]*unit, 0
		end := bucketOf(to)
		if to > h.max {
			end = buckets
		}
		for _, c := range h.counts[bucketOf(from):end] {
			n += c
		}
		if left -= n; left < h.count {
			all = append(all, Bin{milliseconds(from), milliseconds(to), n})
		}
		from = to
	}
	return all
}

const (
	tick      = 20 * time.Millisecond // resolution of a timeline
	maxPoints = 200                   // in a result's timeline
)

// timeline counts events by their time on a fleet's clock. The zero value is empty. It is safe for concurrent use.
type timeline struct {
	mu     sync.Mutex
	counts []int32
}

func (t *timeline) add(at time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := int(at / tick)
	if i >= len(t.counts) {
		t.counts = append(t.counts, make([]int32, i+1-len(t.counts))...)
	}
	t.counts[i]++
}

// rates returns the events per second for each whole step between from and to.
func (t *timeline) rates(from, to time.Duration) (step time.Duration, perSecond []float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	first, end := int((from+tick-1)/tick), int(to/tick)
	counts := make([]int32, max(0, end-first))
	copy(counts, t.counts[min(first, len(t.counts)):])
	ticks := len(counts)/maxPoints + 1
	step, perSecond = time.Duration(ticks)*tick, []float64{}
	for some := range slices.Chunk(counts[:len(counts)/ticks*ticks], ticks) {
		sum := 0.0
		for _, n := range some {
			sum += float64(n)
		}
		perSecond = append(perSecond, math.Round(sum/step.Seconds()))
	}
	return step, perSecond
}

// timeline returns the part of t from the start of the measurement until the load stopped.
func (r *run) timeline(label string, t *timeline, stopped time.Duration) Timeline {
	step, rates := t.rates(r.meter.began.Sub(r.fleet.epoch), stopped)
	return Timeline{label, step.Seconds(), rates}
}
