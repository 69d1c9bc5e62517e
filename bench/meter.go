package bench

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/node/api"
)

const (
	// tooLate is the delay beyond which a ping is skipped. Catching up would send an unintended burst.
	tooLate = 100 * time.Millisecond
	// harmlessLag is the scheduling delay above which the generator distorts the measured times.
	harmlessLag = 20 * time.Millisecond
)

// loadMeter measures a run's CPU usage, and whether the generator keeps up.
type loadMeter struct {
	began, ended time.Time
	before       usage
	late         histogram // delay between a packet's scheduled and actual send time
	due, skipped atomic.Int64
}

// usage is the cumulative resource usage of the processes.
type usage struct {
	generator time.Duration
	gateways  map[string]time.Duration // CPU time by name, for the gateways that report it
	waits     *metrics.Float64Histogram
}

// pace calls a sender for each i below n, gap nanoseconds apart, until ctx is done. It runs one sender on each of half the
// cores, leaving the rest for replies. If maySkip is true, calls delayed by more than tooLate are skipped.
func (m *loadMeter) pace(ctx context.Context, n int64, gap float64, maySkip bool, newSender func() func(i int64)) {
	began, workers := time.Now(), int64(max(1, runtime.GOMAXPROCS(0)/2))
	var all sync.WaitGroup
	for first := range workers {
		all.Go(func() {
			send := newSender()
			for i := first; i < n && ctx.Err() == nil; {
				late := time.Since(began) - time.Duration(float64(i)*gap)
				if late < 0 {
					time.Sleep(min(-late, tooLate))
					continue
				}
				if m.due.Add(1); maySkip && late > tooLate {
					m.skipped.Add(1)
				} else {
					m.late.add(late)
					send(i)
				}
				i += workers
			}
		})
	}
	all.Wait()
}

func (r *run) usage(ctx context.Context) usage {
	waits := []metrics.Sample{{Name: "/sched/latencies:seconds"}}
	metrics.Read(waits)
	u := usage{ownCPU(), map[string]time.Duration{}, waits[0].Value.Float64Histogram()}
	var mu sync.Mutex
	var all sync.WaitGroup
	for i, d := range r.cluster.servers {
		all.Go(func() {
			var text bytes.Buffer
			_ = r.api.askAt(ctx, i, quickAnswer, func(ctx context.Context, s *api.Client) error { // the gateway may be dead or unreachable
				return api.Metrics.Call(ctx, s, api.MetricsQuery{}, &text)
			})
			_, value, _ := strings.Cut(text.String(), "\nprocess_cpu_seconds_total ")
			value, _, _ = strings.Cut(value, "\n")
			if seconds, err := strconv.ParseFloat(value, 64); err == nil && seconds >= 0 && seconds < 1e9 {
				mu.Lock()
				defer mu.Unlock()
				u.gateways[d.gateway] = time.Duration(seconds * 1e9)
			}
		})
	}
	all.Wait()
	return u
}

// begin starts the measurement.
func (r *run) begin(ctx context.Context) {
	runtime.GC() // collect the garbage from the setup
	r.meter = loadMeter{before: r.usage(ctx)}
	r.meter.began = time.Now()
}

// end ends the measurement, and fills in the result fields common to all kinds of runs.
func (r *run) end(ctx context.Context) {
	r.meter.ended = time.Now()
	r.Progress.show(func() string { return "collecting the results" })
	m, res, after := &r.meter, &r.result, r.usage(context.WithoutCancel(ctx))
	elapsed := m.ended.Sub(m.began)
	res.Kind, res.Started, res.Seconds, res.Devices = r.Kind, m.began.Truncate(time.Second), elapsed.Seconds(), r.Devices
	res.Own, res.Version = r.cluster.own != nil, r.cluster.status.Version
	res.Generator = Generator{
		System: runtime.GOOS + "/" + runtime.GOARCH, Cores: runtime.GOMAXPROCS(0), CPU: (after.generator - m.before.generator).Seconds(),
		Lag: milliseconds(max(m.late.quantile(0.99), longWait(m.before.waits, after.waits))),
	}
	if skipped := m.skipped.Load(); skipped > 0 {
		res.Generator.Unsent = 100 * float64(skipped) / float64(m.due.Load())
	}
	for _, g := range r.members {
		if g.State != api.Alive {
			res.Notes = append(res.Notes, fmt.Sprintf("Gateway %s took no part: it had %s before the run.", g.Name, g.State))
			continue
		}
		load := Gateway{Name: g.Name}
		if before, ok := m.before.gateways[g.Name]; ok && after.gateways[g.Name] >= max(before, 1) { // otherwise the gateway has died or restarted
			load.CPU = new((after.gateways[g.Name] - before).Seconds())
		}
		res.Gateways = append(res.Gateways, load)
	}
	if res.Generator.Bottleneck = bottleneck(res); res.Generator.Bottleneck != "" {
		res.Notes = append(res.Notes, res.Generator.Bottleneck)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range r.events {
		res.Events = append(res.Events, Event{max(0, e.at.Sub(m.began)).Round(time.Millisecond).Seconds(), e.text})
	}
}

// longWait returns a lower bound for the 99th percentile of goroutine scheduling latency between two readings.
func longWait(before, after *metrics.Float64Histogram) time.Duration {
	var all, longer uint64
	for i := range after.Counts {
		all += after.Counts[i] - before.Counts[i]
	}
	for i := len(after.Counts) - 1; i > 0; i-- {
		if longer += after.Counts[i] - before.Counts[i]; longer > all/100 {
			return time.Duration(after.Buckets[i] * 1e9)
		}
	}
	return 0
}

// bottleneck returns a note if the result was limited by the generator or its machine rather than by the gateways, and otherwise
// "".
func bottleneck(r *Result) string {
	g, all := r.Generator, r.Generator.CPU
	for _, gateway := range r.Gateways {
		if r.Own && gateway.CPU != nil {
			all += *gateway.CPU
		}
	}
	advice := " Use less load, or a machine with more cores."
	if r.Own {
		advice = " It shares " + count(g.Cores, "core") + " with the gateways: use less load, or run it beside a real cluster (--server)."
	}
	switch available := r.Seconds * float64(g.Cores); {
	case g.Unsent >= 1:
		return fmt.Sprintf("The generator was the bottleneck: it could not send %s of the pings in time, and left them out.", percent(g.Unsent)) + advice
	case all >= 0.85*available:
		return "The generator's machine was the bottleneck: its cores were busy nearly all the time." + advice
	case g.Lag >= milliseconds(harmlessLag) && r.Kind == Connect:
		return fmt.Sprintf("The generator was a bottleneck: it lagged by %s or more, which spreads out the handshakes and may lengthen the times.", ms(g.Lag)) + advice
	case g.Lag >= milliseconds(harmlessLag):
		return fmt.Sprintf("The generator was a bottleneck: it waited %s or more for a core, which is part of the longer times.", ms(g.Lag)) + advice
	}
	return ""
}
