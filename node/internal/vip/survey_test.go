package vip

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// scriptedSegment delivers its frames, one each millisecond, and answers no probe.
type scriptedSegment []Frame

func (s scriptedSegment) Listen(ctx context.Context, hear func(Frame)) error {
	for _, f := range s {
		time.Sleep(time.Millisecond) // so that the queue of frames does not overflow
		hear(f)
	}
	<-ctx.Done()
	return nil
}

func (scriptedSegment) Send(Kind) error { return nil }

// Gateways learn that they share a segment from hearing each other's probes during a survey.
func TestSurveyListsOtherProbers(t *testing.T) {
	var flood scriptedSegment
	var flooders []MAC
	for i := range maxProbers + 1 {
		from := MAC{2, byte(i >> 8), byte(i)}
		flood = append(flood, Frame{Probe, from})
		flooders = append(flooders, from)
	}
	a, b := MAC{0xa}, MAC{0xb}
	for _, c := range []struct {
		name   string
		frames scriptedSegment
		want   []MAC
	}{
		{name: "a silent segment"},
		{name: "two gateways probe", frames: scriptedSegment{{Probe, a}, {Probe, b}}, want: []MAC{a, b}},
		{name: "a gateway probes twice", frames: scriptedSegment{{Probe, a}, {Probe, a}}, want: []MAC{a}},
		{name: "a host resolves the address", frames: scriptedSegment{{Question, a}}},
		{name: "too many probers", frames: flood, want: flooders[:maxProbers]},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				k := New(Config{Open: func(netip.Prefix, bool) (Link, error) { return Link{Segment: c.frames}, nil }})
				got := k.Survey(t.Context(), netip.PrefixFrom(testAddr, 24))
				if !slices.Equal(got.Probers, c.want) {
					t.Errorf("Survey lists the probers %v, want %v", got.Probers, c.want)
				}
				if got.User != (MAC{}) {
					t.Errorf("Survey takes %v for a user of the address, want no user", got.User)
				}
			})
		})
	}
}
