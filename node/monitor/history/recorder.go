package history

import (
	"net/netip"
	"time"

	"gatemesh/vpn"
)

// What a gateway has not recorded when it is killed is lost. So it records often, but only the devices that have carried
// enough: the cost then follows neither the number of devices nor their traffic. All others are recorded when the step ends.
const (
	busyPeriod      = 250 * time.Millisecond // after a pass that found something
	idlePeriod      = 2 * time.Second
	leastUsage      = 4 << 10 // bytes; more than keepalives and handshakes take in a step
	usagesPerPass   = 64      // in a busyPeriod, on average, at most
	connectedPeriod = 15 * time.Second
)

// Engine is the part of [vpn.Gateway] that counts.
type Engine interface {
	TakeUsage(least uint64) []vpn.Usage
	Stats() vpn.Stats
	Count() int
}

// total is the bytes from and to devices.
type total struct{ rx, tx uint64 }

// recorder turns the engine's counts into records. A record has all of its step so far, and so replaces the earlier ones.
type recorder struct {
	engine Engine
	stored func(d day, step int) map[series]total

	step, latest time.Time // the beginnings of the current step, and of the latest so far
	totals       map[series]total
	carried      uint64        // by the engine, at the last pass
	passed       time.Time     // the last pass, by the monotonic clock
	connected    time.Duration // times the devices, not yet in totals
	noted        time.Time     // when connected last went there, by the monotonic clock
}

// pass returns the records that are due at now, or with all every one that has changed. busy says that devices were among them.
func (r *recorder) pass(now time.Time, all bool) (records []record, busy bool) {
	step := now.Truncate(FineStep)
	if r.totals == nil {
		r.latest, r.passed, r.noted = step, time.Now(), time.Now()
		r.begin(step)
	}
	all = all || !step.Equal(r.step)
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
			rec.Row.Stays = []stay{{From: from, Until: max(from, u.Heard.UnixMilli()), Endpoint: at}}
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
	if !step.Equal(r.step) {
		r.begin(step)
	}
	return records, busy
}

// begin starts a step. After a restart, or when the clock was set back, it goes on from what the step has.
func (r *recorder) begin(step time.Time) {
	r.step, r.totals = step, map[series]total{}
	if step.After(r.latest) {
		r.latest = step
	} else {
		r.totals = r.stored(r.position())
	}
}

func (r *recorder) position() (d day, step int) {
	d = dayOf(r.step)
	return d, max(0, int(r.step.Sub(d.start())/FineStep))
}

func (r *recorder) add(s series, more total) record {
	t := total{r.totals[s].rx + more.rx, r.totals[s].tx + more.tx}
	r.totals[s] = t
	d, step := r.position()
	return record{Day: d, Series: s, Row: pointRow(step, t.rx, t.tx)}
}
