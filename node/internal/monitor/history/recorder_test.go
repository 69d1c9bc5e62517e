package history

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn"
)

// evenEngine has devices that all carry one rate.
type evenEngine struct {
	began time.Time
	rate  float64 // bytes per second
	taken []uint64
}

func (e *evenEngine) each() uint64     { return uint64(time.Since(e.began).Seconds() * e.rate) }
func (e *evenEngine) Count() int       { return len(e.taken) }
func (e *evenEngine) Stats() vpn.Stats { return vpn.Stats{RxBytes: e.each() * uint64(len(e.taken))} }

func (e *evenEngine) TakeUsage(least uint64) (all []vpn.Usage) {
	now := e.each()
	for i, taken := range e.taken {
		if now-taken >= least {
			all, e.taken[i] = append(all, vpn.Usage{Device: deviceKey(i), RxBytes: now - taken}), now
		}
	}
	return all
}

// These are the figures of docs/how-to/monitoring.md: what a kill can lose, and what recording costs.
func TestWhatIsNotYetRecorded(t *testing.T) {
	for devices, limit := range map[int]time.Duration{10: busyPeriod, 200: 3 * time.Second, 10_000: 45 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			e := &evenEngine{began: time.Now(), rate: 1e5, taken: make([]uint64, devices)}
			r := recorder{engine: e, stored: func(day, int) map[series]total { return map[series]total{} }}
			records, worst := 0, time.Duration(0)
			for time.Since(e.began) < 4*time.Minute {
				some, busy := r.pass(time.Now(), false)
				time.Sleep(map[bool]time.Duration{true: busyPeriod, false: idlePeriod}[busy])
				if records += len(some); time.Since(e.began) > time.Minute {
					worst = max(worst, time.Duration(float64(e.each()-e.taken[0])/e.rate*1e9))
				}
			}
			if worst > limit+time.Millisecond || records > 240*300 {
				t.Errorf("%d devices: %v unrecorded, %d records in 4 minutes", devices, worst, records)
			}
		})
	}
}
