package history

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn"
)

// evenEngine has devices that all send at one rate.
type evenEngine struct {
	began time.Time
	rate  float64  // bytes per second
	taken []uint64 // for each device, the bytes that TakeUsage has returned
}

// sent returns the bytes that each device has sent so far.
func (e *evenEngine) sent() uint64     { return uint64(time.Since(e.began).Seconds() * e.rate) }
func (e *evenEngine) Count() int       { return len(e.taken) }
func (e *evenEngine) Stats() vpn.Stats { return vpn.Stats{RxBytes: e.sent() * uint64(len(e.taken))} }

func (e *evenEngine) TakeUsage(least uint64) (all []vpn.Usage) {
	sent := e.sent()
	for i, taken := range e.taken {
		if sent-taken >= least {
			all = append(all, vpn.Usage{Device: deviceKey(i), RxBytes: sent - taken})
			e.taken[i] = sent
		}
	}
	return all
}

// unrecorded returns how many seconds of the first device's traffic a kill would lose now.
func (e *evenEngine) unrecorded() time.Duration {
	seconds := float64(e.sent()-e.taken[0]) / e.rate
	return time.Duration(seconds * float64(time.Second))
}

// These are the figures of docs/monitoring.md: what a kill can lose, and what recording costs. With more devices
// the recorder takes each device's traffic less often, so that it writes a bounded number of records per second.
func TestWhatIsNotYetRecorded(t *testing.T) {
	const (
		warmUp     = time.Minute
		length     = 4 * time.Minute
		maxRecords = 300 * int(length/time.Second)
	)
	for _, tt := range []struct {
		devices int
		maxLost time.Duration
	}{
		{devices: 10, maxLost: busyPeriod},
		{devices: 200, maxLost: 3 * time.Second},
		{devices: 10_000, maxLost: 45 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			e := &evenEngine{began: time.Now(), rate: 1e5, taken: make([]uint64, tt.devices)}
			r := recorder{engine: e, stored: func(day, int) map[series]total { return map[series]total{} }}
			var records int
			var lost time.Duration
			for time.Since(e.began) < length {
				written, busy := r.pass(time.Now(), false)
				records += len(written)
				// Wait as History.Run does. A kill loses most just before the next pass.
				if busy {
					time.Sleep(busyPeriod)
				} else {
					time.Sleep(idlePeriod)
				}
				if time.Since(e.began) > warmUp {
					lost = max(lost, e.unrecorded())
				}
			}
			if lost > tt.maxLost+time.Millisecond { // bytes are rounded
				t.Errorf("with %d devices a kill can lose %v of traffic, want at most %v", tt.devices, lost, tt.maxLost)
			}
			if records > maxRecords {
				t.Errorf("with %d devices pass writes %d records in %v, want at most %d", tt.devices, records, length, maxRecords)
			}
		})
	}
}
