package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"gatemesh/node/api"
	"gatemesh/node/session"
)

func (out sink) sessions(c session.Counters) {
	out.countBy("steering_decisions_total", "Handshake initiations from devices, by steering decision.", "decision", map[string]uint64{
		"here": c.AnsweredHere, "passed_on": c.PassedOn, "not_passed_on": c.NotPassedOn,
	})
	out.count("steering_returns_total", "Initiations that were passed on and came back unanswered.", c.Returned)
	out.count("failovers_total", "Gateway failures after which this gateway took over devices.", c.Failovers)
	out.countBy("taken_devices_total", "Devices that this gateway took over: by failover, or handed over by their gateway.", "cause",
		map[string]uint64{
			api.MoveFailover: c.Taken[api.MoveFailover], api.MoveDrain: c.Taken[api.MoveDrain], api.MoveSpread: c.Taken[api.MoveSpread],
		})
	out.count("abandoned_takeovers_total", "Devices not taken over after all: they did not answer, or their gateway came back.", c.Abandoned)

	buckets := map[float64]uint64{}
	for i, bound := range session.GapBounds {
		buckets[bound.Seconds()] = c.Gaps[i]
	}
	gap := describe("failover_gap_seconds", "For each device of a failover, from the last heartbeat of its gateway until this one served it.")
	out <- prometheus.MustNewConstHistogram(gap, c.GapCount, c.GapSum.Seconds(), buckets)
}

func (out sink) devices(all []Device) {
	var (
		received  = out.counter("device_received_bytes_total", "From the device, during its session at this gateway.", "device", "key")
		sent      = out.counter("device_sent_bytes_total", "To the device, during its session at this gateway.", "device", "key")
		handshake = out.gauge("device_handshake_timestamp_seconds", "Time of the device's last handshake.", "device", "key")
	)
	for _, d := range all {
		received(float64(d.RxBytes), d.Name, d.Key)
		sent(float64(d.TxBytes), d.Name, d.Key)
		if !d.Handshake.IsZero() {
			handshake(timestamp(d.Handshake), d.Name, d.Key)
		}
	}
}
