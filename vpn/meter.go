package vpn

import (
	"sync"
	"sync/atomic"
	"time"
)

// ratePeriod is the period of a device's rate. The rate is therefore the mean of the last 2 to 4 s.
const ratePeriod = 2 * time.Second

// meter measures how much two counters have grown in the current period and the period before. It needs no timer:
// whoever adds to a counter calls advance first. The zero value is ready.
type meter struct {
	end atomic.Int64 // of the current period, on the engine's clock; written under mu

	mu                sync.Mutex // guards the fields below; lock order: last
	previous, current [2]uint64  // the counters at the start of the two periods
}

// advance begins a new period if the current period is over.
func (m *meter) advance(now, period time.Duration, a, b *atomic.Uint64) {
	if int64(now) >= m.end.Load() {
		m.read(now, period, a, b)
	}
}

// read returns the growth of the counters, and the time that it covers.
func (m *meter) read(now, period time.Duration, a, b *atomic.Uint64) (grownA, grownB uint64, during time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	totals := [2]uint64{a.Load(), b.Load()}
	end := time.Duration(m.end.Load())
	if now >= end {
		m.previous, m.current = m.current, totals
		if now >= end+period { // nothing was counted in the period before
			m.previous = totals
		}
		end = now.Truncate(period) + period
		m.end.Store(int64(end))
	}
	return totals[0] - m.previous[0], totals[1] - m.previous[1], max(now-end+2*period, period)
}
