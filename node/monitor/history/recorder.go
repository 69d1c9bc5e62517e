package history

import (
	"net/netip"
	"time"

	"gatemesh/vpn"
)

// Unrecorded traffic is lost if the gateway is killed. So it records often, but only the busiest devices, which keeps the cost
// independent of device count and traffic. The other devices are recorded at the end of each interval.
const (
	busyPeriod      = 250 * time.Millisecond // after a pass that recorded devices
	idlePeriod      = 2 * time.Second
	leastUsage      = 4 << 10 // bytes; more than an interval's keepalives and handshakes
	usagesPerPass   = 64      // average limit of devices recorded per busyPeriod
	connectedPeriod = 15 * time.Second
)

// Engine is the part of [vpn.Gateway] that counts traffic.
type Engine interface {
	TakeUsage(least uint64) []vpn.Usage
	Stats() vpn.Stats
	Count() int
}

// total is the bytes from and to devices.
type total struct{ rx, tx uint64 }

// recorder turns the engine's counters into records. A record holds the running total of its interval, so it replaces earlier
// ones.
type recorder struct {
	engine Engine
	stored func(d day, interval int) map[series]total

	interval, latest time.Time // start of the current interval, and of the latest one seen
	totals           map[series]total
	carried          uint64        // the engine's byte total at the last pass
	passed           time.Time     // the last pass, by the monotonic clock
	connected        time.Duration // connected time summed over devices, not yet in totals
	noted            time.Time     // when connected was last added to totals, by the monotonic clock
}

// pass returns the records that are due at now or, if all is set, every record that has changed. busy reports whether any is a
// device's.
func (r *recorder) pass(now time.Time, all bool) (records []record, busy bool) {
	interval := now.Truncate(FineInterval)
	if r.totals == nil {
		r.latest, r.passed, r.noted = interval, time.Now(), time.Now()
		r.begin(interval)
	}
	all = all || !interval.Equal(r.interval)
	stats := r.engine.Stats()
	periods := float64(max(time.Since(r.passed), busyPeriod)) / float64(busyPeriod)
	least := max(leastUsage, uint64(float64(stats.RxBytes+stats.TxBytes-r.carried)/periods/usagesPerPass))
	if all {
		least = 1
	}
	r.connected += time.Duration(r.engine.Count()) * min(time.Since(r.passed), 2*idlePeriod) // a stalled gateway serves nobody
	r.carried, r.passed = stats.RxBytes+stats.TxBytes, time.Now()

	var sum total
	for _, u := range r.engine.TakeUsage(least) {
		rec := r.add(seriesOf(u.Device), total{u.RxBytes, u.TxBytes})
		if !u.Since.IsZero() {
			from, at := max(u.Since.UnixMilli(), 0), netip.AddrPortFrom(u.Endpoint.Addr().WithZone(""), u.Endpoint.Port())
			rec.Row.Sessions = []storedSession{{From: from, Until: max(from, u.Heard.UnixMilli()), Endpoint: at}}
		}
		records, sum = append(records, rec), total{sum.rx + u.RxBytes, sum.tx + u.TxBytes}
	}
	if busy = len(records) > 0; busy {
		records = append(records, r.add(gatewaySeries, sum))
	}
	if r.connected >= time.Second && (all || busy || time.Since(r.noted) >= connectedPeriod) {
		records = append(records, r.add(connectedSeries, total{rx: uint64(r.connected / time.Second)}))
		r.connected, r.noted = r.connected%time.Second, time.Now()
	}
	if !interval.Equal(r.interval) {
		r.begin(interval)
	}
	return records, busy
}

// begin starts an interval. After a restart or a backward clock step, it continues from the interval's stored totals.
func (r *recorder) begin(interval time.Time) {
	r.interval, r.totals = interval, map[series]total{}
	if interval.After(r.latest) {
		r.latest = interval
	} else {
		r.totals = r.stored(r.position())
	}
}

func (r *recorder) position() (d day, interval int) {
	d = dayOf(r.interval)
	return d, max(0, int(r.interval.Sub(d.start())/FineInterval))
}

func (r *recorder) add(s series, more total) record {
	t := total{r.totals[s].rx + more.rx, r.totals[s].tx + more.tx}
	r.totals[s] = t
	d, interval := r.position()
	return record{Day: d, Series: s, Row: pointRow(interval, t.rx, t.tx)}
}
