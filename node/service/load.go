package service

import (
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/session"
)

const (
	loadPeriod     = time.Minute
	maxLoadSamples = int(day / loadPeriod)
	maxLoadAnswer  = 288 // one sample per five minutes of a day
	// Until it has earlySamples, a gateway also samples whenever the web page polls, so that the chart fills quickly.
	earlySamples = 60
	earlyPeriod  = 4 * time.Second
	// minRateTime is the shortest interval for computing a rate, because packets arrive in bursts.
	minRateTime = time.Second
)

// meter turns the byte counters of gateways into rates.
type meter map[cluster.GatewayID]reading

type reading struct {
	session.Gateway
	rx, tx uint64 // bytes per second, up to Gateway.At
}

// next returns the meter updated with new counters. A new or restarted gateway has no rate until the following call.
func (m meter) next(living []session.Gateway) meter {
	out := meter{}
	for _, g := range living {
		was, known := m[g.Node]
		switch dt := g.At.Sub(was.At); {
		case !known || g.Run != was.Run || g.Rx < was.Rx || g.Tx < was.Tx:
			out[g.Node] = reading{Gateway: g}
		case dt < minRateTime:
			was.Sessions = g.Sessions
			out[g.Node] = was
		default:
			out[g.Node] = reading{g, uint64(float64(g.Rx-was.Rx) / dt.Seconds()), uint64(float64(g.Tx-was.Tx) / dt.Seconds())}
		}
	}
	return out
}

func (m meter) sample(now time.Time) api.LoadSample {
	sum := api.LoadSample{Time: now.UTC().Truncate(time.Second)}
	for _, r := range m {
		sum.Sessions, sum.Rx, sum.Tx = sum.Sessions+r.Sessions, sum.Rx+r.rx, sum.Tx+r.tx
	}
	return sum
}

// loadHistory is the cluster's load, from the heartbeats of its gateways.
type loadHistory struct {
	mu       sync.Mutex // guards the fields below
	samples  []api.LoadSample
	recorded time.Time // of the last sample, by the monotonic clock
	slow     meter     // as of the last sample
	quick    meter     // as of the last update
}

// update returns the rates since the last update. It records a sample if one is due. If always is true, it records one
// regardless.
func (h *loadHistory) update(now time.Time, living []session.Gateway, always bool) meter {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.quick = h.quick.next(living)
	if always || len(h.samples) < earlySamples && time.Since(h.recorded) >= earlyPeriod {
		h.slow, h.recorded = h.slow.next(living), time.Now()
		sample := h.slow.sample(now)
		h.samples = slices.DeleteFunc(h.samples, func(s api.LoadSample) bool { // also drops future samples after a clock change
			return !s.Time.Before(sample.Time) || sample.Time.Sub(s.Time) >= day
		})
		h.samples = append(h.samples[max(0, len(h.samples)-maxLoadSamples-earlySamples):], sample)
	}
	return h.quick
}

// downsample returns at most limit samples. Each is the mean of a group of consecutive samples, with the time of the last.
func downsample(samples []api.LoadSample, limit int) []api.LoadSample {
	out := []api.LoadSample{}
	for some := range slices.Chunk(samples, max(1, (len(samples)+limit-1)/limit)) {
		var sum api.LoadSample
		for _, s := range some {
			sum = api.LoadSample{Time: s.Time, Sessions: sum.Sessions + s.Sessions, Rx: sum.Rx + s.Rx, Tx: sum.Tx + s.Tx}
		}
		n := len(some)
		out = append(out, api.LoadSample{Time: sum.Time, Sessions: (sum.Sessions + n/2) / n, Rx: sum.Rx / uint64(n), Tx: sum.Tx / uint64(n)})
	}
	return out
}

// Load implements [api.ListLoad].
func (s *Service) Load(context.Context) ([]api.LoadSample, error) {
	s.load.update(s.cfg.Now(), s.sessions.Gateways(), false)
	s.load.mu.Lock()
	defer s.load.mu.Unlock()
	return downsample(s.load.samples, maxLoadAnswer), nil
}

// loadLoop samples the load and drops the device index when it is idle. The first sample is delayed until the other gateways
// have reported, so that it does not look like an outage.
func (s *Service) loadLoop(ctx context.Context) error {
	for wait := earlyPeriod; loop.Sleep(ctx, wait) == nil; wait = loadPeriod {
		s.load.update(s.cfg.Now(), s.sessions.Gateways(), true)
	}
	return nil
}
