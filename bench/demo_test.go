package bench

import (
	"testing"
	"time"
)

func TestDemoPingsNoFasterThanTheGatewaysAnswer(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		name       string
		roundTrips []time.Duration
		want       time.Duration
	}{
		{"an idle machine", []time.Duration{ms, 2 * ms, ms}, 20 * ms},
		{"one of three gateways has paused", []time.Duration{ms, 900 * ms, ms}, 20 * ms},
		{"an overloaded machine", []time.Duration{400 * ms, 90 * ms, 300 * ms}, 300 * ms},
	} {
		var devices []*fleetDevice
		for _, roundTrip := range c.roundTrips {
			devices = append(devices, &fleetDevice{record: record{answered: time.Minute, heard: time.Minute + roundTrip}})
		}
		if got := pingInterval(devices); got != c.want {
			t.Errorf("%s: pingInterval with the round trips %v = %v, want %v", c.name, c.roundTrips, got, c.want)
		}
	}
}
