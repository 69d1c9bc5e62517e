package report

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/session"
)

// The history keeps one day. Neither a restart nor a returning gateway disturbs the steady rate of 1,000 bytes a second.
func TestLoadOfTwoDays(t *testing.T) {
	var h loadHistory
	now := time.Now()
	g := session.Gateway{Sessions: 7, Rx: 1 << 40}
	for minute := range 2 * maxLoadSamples {
		now = now.Add(time.Minute)
		g.At = now
		g.Rx += 60_000
		living := []session.Gateway{g}
		switch minute % 100 {
		case 10: // the gateway restarts
			g.Run++
			g.Rx = 0
		case 20: // another gateway is back after a split, with all that it has ever carried
			living = append(living, session.Gateway{Node: gateway.ID{1}, Rx: uint64(minute) << 40, At: now})
		}
		h.record(now, living)
	}
	load := downsample(h.samples, maxLoadAnswer)
	if len(load) != maxLoadAnswer {
		t.Fatalf("got %d samples, want %d", len(load), maxLoadAnswer)
	}
	if age := now.Sub(load[0].Time); age < 23*time.Hour || age > day {
		t.Errorf("the first sample is %v old, want nearly a day", age)
	}
	for _, s := range load {
		if s.Sessions != 7 {
			t.Fatalf("a sample has %d sessions, want 7", s.Sessions)
		}
		if s.Rx < 800 || s.Rx > 1000 {
			t.Fatalf("a sample has the rate %d, want 800 to 1000", s.Rx)
		}
	}
}

// TestLoadIsSampledFromTheStart checks the samples of a gateway that nobody asks for its load.
func TestLoadIsSampledFromTheStart(t *testing.T) {
	for _, tt := range []struct {
		name           string
		allAfter, runs time.Duration // the time until all members have reported, and until the gateway stops
		first          time.Duration
		samples        int
	}{
		{name: "all members report at once", runs: 10 * time.Second, samples: 11},
		{name: "a member reports late", allAfter: 2 * time.Second, runs: 10 * time.Second, first: 2 * time.Second, samples: 9},
		{name: "a member is down", allAfter: day, runs: 10 * time.Second, first: reportTime, samples: 7},
		{name: "an hour", runs: time.Hour, samples: 185},
		{name: "nearly a day", runs: day - time.Minute, samples: 1564},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), tt.runs+time.Millisecond)
				defer cancel()
				var h loadHistory
				started := time.Now()
				h.run(ctx, time.Now, func() ([]session.Gateway, bool) {
					return []session.Gateway{{Sessions: 7}}, time.Since(started) >= tt.allAfter
				})
				if first := h.samples[0].Time.Sub(started); first != tt.first {
					t.Errorf("the first sample is at %v, want %v", first, tt.first)
				}
				if len(h.samples) != tt.samples {
					t.Errorf("got %d samples, want %d", len(h.samples), tt.samples)
				}
			})
		})
	}
}

// A problem names its gateway only if the other gateways do not have it, and if it is not a problem of the whole cluster.
func TestAllProblems(t *testing.T) {
	atBoth := problem.CPU.New("both", "")
	atB := problem.DiskFull.New("one", "")
	ofCluster := problem.OldKeys.New("shared", "")
	own := api.Status{Gateway: "a", Problems: []api.Check{atBoth, ofCluster}}
	got := allProblems(own, map[gateway.ID][]api.Check{{2}: {atBoth, atB}}, func(gateway.ID) string { return "b" })
	if want := []api.GatewayProblem{{Check: atB, Gateway: "b"}, {Check: atBoth}, {Check: ofCluster}}; !slices.Equal(got, want) {
		t.Errorf("allProblems = %+v, want %+v", got, want)
	}
}

func TestLoadByGateway(t *testing.T) {
	var h loadHistory
	now := time.Now()
	a, b := session.Gateway{Node: gateway.ID{1}, Sessions: 4}, session.Gateway{Node: gateway.ID{2}}
	for _, alive := range []int{2, 2, 2, 1, 1, 1} { // b is idle, and then fails
		now = now.Add(time.Minute)
		a.At, b.At = now, now
		a.Rx += 600
		a.Tx += 1200
		h.record(now, []session.Gateway{a, b}[:alive])
	}
	text := func(samples []loadSample) (all []string) {
		for _, s := range samples {
			all = append(all, fmt.Sprint(s.named(func(id gateway.ID) string { return string('a' + rune(id[0]) - 1) }).ByGateway))
		}
		return all
	}
	const both, one = "{map[a:4 b:0] map[a:30 b:0]}", "{map[a:4] map[a:30]}"
	if got, want := text(h.samples), []string{"{map[a:4 b:0] map[]}", both, both, one, one, one}; !slices.Equal(got, want) {
		t.Errorf("the sessions and rates by gateway are %q, want %q", got, want)
	}
	if got, want := text(downsample(h.samples[2:], 2)), []string{both, one}; !slices.Equal(got, want) {
		t.Errorf("downsampled: got %q, want %q", got, want)
	}
}
