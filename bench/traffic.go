package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"
)

// linger is how long to wait for replies to the last pings before they count as lost.
const linger = time.Second

// traffic measures throughput, loss and round-trip times under a steady load.
func (r *run) traffic(ctx context.Context) error {
	devices, err := r.connectAll(ctx)
	if err != nil {
		return err
	}
	f, res, bits := &r.fleet, &r.result, float64(8*r.Size)
	gap := 1e9 * bits / r.Rate
	r.begin(ctx)
	p := f.countPings()
	r.Progress.show(func() string {
		elapsed := f.now() - p.from
		return fmt.Sprintf("sending: %.0f of %.0f s, %s come back", elapsed.Seconds(), r.Duration.Seconds(),
			bitRate(float64(p.answered.Load())*bits/elapsed.Seconds()))
	})
	r.sendPings(ctx, devices, int64(math.Ceil(float64(r.Duration)/gap)), gap, r.Size)
	stopped := f.now()
	elapsed := max(r.Duration, stopped-p.from)
	if ctx.Err() != nil {
		elapsed = max(stopped-p.from, time.Millisecond)
	}
	r.end(ctx)
	p.await()
	f.pings.Store(nil)
	answering := elapsed // a backlogged gateway keeps replying after the load stops
	for _, d := range devices {
		answering = max(answering, d.read().heard-p.from)
	}
	r.countDevices(r.owners(ctx, devices), false)

	sent, answered := float64(p.sent.Load())/elapsed.Seconds(), float64(p.answered.Load())/answering.Seconds()
	times := p.roundTrips.summary("round_trip", "round trip")
	res.Title = fmt.Sprintf("%s sending %s in pings of %d bytes for %s", count(len(devices), "device"), bitRate(r.Rate), r.Size, span(elapsed))
	res.Summary = fmt.Sprintf("%s of %s came back.", bitRate(answered*bits), bitRate(sent*bits))
	if times.Count > 0 {
		res.Summary += fmt.Sprintf(" Half of the round trips took at most %s, 99 %% at most %s.", ms(times.Median), ms(times.P99))
	}
	res.figure("sent_bps", "sent", sent*bits, fmt.Sprintf("%s, %.0f packets/s", bitRate(sent*bits), sent))
	res.figure("answered_bps", "came back", answered*bits, fmt.Sprintf("%s, %.0f packets/s", bitRate(answered*bits), answered))
	p.report(res)
	res.Times = Distributions{times}
	res.Timeline = r.timeline("answers per second", &p.answers, stopped)
	if gone := r.probe(ctx, devices, max(p.from, stopped-linger)); gone > 0 && ctx.Err() == nil {
		return r.shortfall("%s still without answers %s after the load", share(gone, r.Devices, "device"), span(r.Timeout))
	}
	return cmp.Or(ctx.Err(), r.unserved())
}

// probe pings the devices that have had no reply since the given time, and returns how many stay silent. Under load, silence may
// just mean packet loss, or that it was not the device's turn to send.
func (r *run) probe(ctx context.Context, devices []*fleetDevice, since time.Duration) int {
	r.Progress.show(func() string { return "waiting for devices without answers" })
	packet := make([]byte, MinSize)
	for end := time.Now().Add(r.Timeout); ; {
		if devices = silent(devices, since); len(devices) == 0 || ctx.Err() != nil || time.Now().After(end) {
			return len(devices)
		}
		for _, d := range devices {
			d.Send(r.fleet.ping(d, packet))
		}
		until(ctx, pingAgain, func() bool { return len(silent(devices, since)) == 0 })
	}
}

// countPings begins to count the pings that are sent from now on.
func (f *fleet) countPings() *pings {
	p := &pings{from: f.now()}
	f.pings.Store(p)
	return p
}

// sendPings sends n pings of the given size, round-robin over the devices and gap nanoseconds apart. It stops early if ctx is
// done.
func (r *run) sendPings(ctx context.Context, devices []*fleetDevice, n int64, gap float64, size int) {
	p := r.fleet.pings.Load()
	r.meter.pace(ctx, n, gap, true, func() func(int64) {
		packet := make([]byte, size)
		return func(i int64) {
			d := devices[i%int64(len(devices))]
			p.sent.Add(1)
			d.Send(r.fleet.ping(d, packet))
		}
	})
}

// await waits for the replies still in flight. It does so even after Ctrl-C, or they would count as lost.
func (p *pings) await() {
	until(context.Background(), linger, func() bool { return p.lost() == 0 })
}

func (p *pings) lost() int { return int(p.sent.Load() - p.answered.Load()) }

func (p *pings) report(res *Result) {
	sent, lost := int(p.sent.Load()), p.lost()
	text := fmt.Sprintf("%d of %d", lost, sent)
	if lost > 0 {
		text += " (" + percent(100*float64(lost)/float64(sent)) + ")"
	}
	res.figure("pings_sent", "", float64(sent), "")
	res.figure("pings_lost", "pings lost", float64(lost), text)
}

// settleTime returns how long a served device that pings at interval needs, at most, to get a reply.
func settleTime(interval time.Duration) time.Duration { return max(2*time.Second, 3*interval) }

// silent returns the devices without a reply to any ping sent at or after since.
func silent(devices []*fleetDevice, since time.Duration) []*fleetDevice {
	return filterDevices(devices, func(d record) bool { return d.answered < since })
}
