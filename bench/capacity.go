package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"gatemesh/internal/fault"
)

// MaxLatency is the highest limit for round trips. A reply that takes longer may count as lost.
const MaxLatency = linger

const (
	searchSteps = 20  // number of increases from the smallest fleet to the largest
	searchRange = 100 // ratio of the largest fleet to the smallest, unless Config.From is set
	attempts    = 3   // trials that must fail in a row, so that a short stall does not end the search
)

// Limits are the worst results with which a trial passes.
type Limits struct {
	Loss    float64 `json:"loss_percent"`
	Latency float64 `json:"p99_ms"` // for the 99th percentile of the round trips, in milliseconds
}

// String returns the limits as part of a sentence.
func (l Limits) String() string {
	return fmt.Sprintf("%s loss and %s latency", percent(l.Loss), ms(l.Latency))
}

// Trial is one measurement in the search for a cluster's capacity.
type Trial struct {
	Devices     int     `json:"devices"`
	Unserved    int     `json:"unserved"`
	Unprotected int     `json:"unprotected"` // served devices that lack a backup gateway
	Rate        float64 `json:"sent_bps"`    // of all devices together
	Loss        float64 `json:"loss_percent"`
	P99         float64 `json:"p99_ms"` // of the round trips; 0 if no ping was answered
	// Busiest is the highest CPU use that a gateway has reported, in percent of a core; nil: none has reported.
	Busiest   *float64  `json:"busiest_gateway_cpu_percent,omitempty"`
	Generator Generator `json:"generator"`
	Failure   string    `json:"failure,omitempty"` // "" if the trial has passed

	result Result // the whole measurement
}

// failure returns why a trial fails, or "" if it passes.
func (l Limits) failure(t Trial) string {
	switch {
	case t.Unserved > 0:
		return count(t.Unserved, "device") + " not served"
	case t.Unprotected > 0:
		return count(t.Unprotected, "device") + " not protected"
	case t.Loss > l.Loss:
		return "too much loss"
	case t.P99 > l.Latency:
		return "too much latency"
	case t.Generator.Unsent >= harmlessUnsent:
		return "pings not sent"
	}
	return ""
}

// fleetSizes returns the numbers of devices to try, from smallest to largest inclusive. They grow by a constant factor.
func fleetSizes(smallest, largest int) (sizes []int) {
	for i := range searchSteps + 1 {
		growth := math.Pow(float64(largest)/float64(smallest), float64(i)/searchSteps)
		sizes = append(sizes, int(math.Round(float64(smallest)*growth)))
	}
	return slices.Compact(sizes)
}

// search tries the sizes in order, until all attempts at one size have failed. It returns the completed trials, also
// together with an error of try.
//
// The search never goes back to a smaller fleet, as a bisection would. Gateways keep the sessions of departed devices
// for minutes, which would distort the later trials. Small steps also spare a running cluster a heavy overload.
func search(sizes []int, try func(devices int) (Trial, error)) (trials []Trial, err error) {
	for failures := 0; len(sizes) > 0 && failures < attempts; {
		t, err := try(sizes[0])
		if err != nil {
			return trials, err
		}
		trials = append(trials, t)
		if t.Failure == "" {
			sizes = sizes[1:]
			failures = 0
		} else {
			failures++
		}
	}
	return trials, nil
}

// capacity searches for the largest fleet whose traffic stays within r.Limits.
func (r *run) capacity(ctx context.Context) error {
	smallest, began := cmp.Or(r.From, max(1, r.Devices/searchRange)), time.Now()
	title := fmt.Sprintf("%d to %s, each sending %s in pings of %d bytes, in trials of %s",
		smallest, count(r.Devices, "device"), bitRate(r.DeviceRate), r.Size, span(r.Duration))
	r.Progress.say("trying %s", title)
	if r.limit != noLimit {
		r.Progress.say("the search stops at %s, %s", count(r.Devices, "device"), r.limit.reason())
	}
	trials, err := search(fleetSizes(smallest, r.Devices), func(devices int) (Trial, error) {
		return r.try(ctx, devices)
	})
	if len(trials) == 0 {
		r.result = Result{} // a part of the first trial says nothing about the capacity
		return err
	}
	r.result = conclude(trials, err == nil, r.limit)
	r.result.Title = title
	r.result.Events = r.eventsFrom(began)
	if err == nil && lastPassed(trials) < 0 {
		return fault.Hintf("lower --from or --device-rate, or raise --max-loss or --max-latency",
			"no trial has passed")
	}
	return err
}

// try connects further devices until the fleet has the given size, and measures their traffic.
func (r *run) try(ctx context.Context, devices int) (Trial, error) {
	f := &r.fleet
	if started := len(filterDevices(f.devices, func(d record) bool { return d.initiated > 0 })); started < devices {
		if err := r.burst(ctx, started, devices, time.Duration(devices-started)*gentleGap); err != nil {
			return Trial{}, err
		}
		// In the smallest fleet, the likely cause is a firewall. Later it is the load, and the trial fails.
		if err := r.awaitBackups(ctx); err != nil && started == 0 {
			return Trial{}, err
		}
	}
	t := Trial{
		Devices:     devices,
		Unserved:    devices - int(f.served.Load()),
		Unprotected: int(f.unprotected.Load()),
	}
	p, _ := r.load(ctx, f.devices[:devices], float64(devices)*r.DeviceRate)
	if err := ctx.Err(); err != nil {
		return Trial{}, err
	}
	t.Rate = float64(p.sent.Load()) * float64(8*r.Size) / max(r.Duration.Seconds(), r.result.Seconds)
	t.Loss = p.loss()
	t.P99 = r.result.Times[0].P99
	t.result = r.result
	t.Generator = r.result.Generator
	t.Busiest = r.result.busiest()
	t.Failure = r.Limits.failure(t)
	r.Progress.say("%s", t)
	return t, nil
}

// busiest returns the value for Trial.Busiest.
func (r *Result) busiest() (most *float64) {
	for _, g := range r.Gateways {
		if g.CPU != nil && (most == nil || r.coreShare(*g.CPU) > *most) {
			most = new(r.coreShare(*g.CPU))
		}
	}
	return most
}

// String describes the trial in one line.
func (t Trial) String() string {
	return fmt.Sprintf("%s, %s loss, %s latency: %s",
		count(t.Devices, "device"), percent(t.Loss), t.latency(), t.outcome())
}

func (t Trial) latency() string {
	if t.P99 == 0 {
		return "unknown"
	}
	return ms(t.P99)
}

func (t Trial) outcome() string { return cmp.Or(t.Failure, "passed") }

// lastPassed returns the index of the last trial that has passed, or -1.
func lastPassed(trials []Trial) int {
	for i, t := range slices.Backward(trials) {
		if t.Failure == "" {
			return i
		}
	}
	return -1
}

// typicalFailure returns a failed trial in which the generator has kept up, if it has in most of them, and otherwise a
// trial in which it has not. Without trials it returns the zero Trial.
func typicalFailure(failed []Trial) Trial {
	var undistorted, distorted Trial
	keptUp := 0
	for _, t := range failed {
		if t.Generator.Bottleneck == "" {
			undistorted = t
			keptUp++
		} else {
			distorted = t
		}
	}
	if 2*keptUp > len(failed) {
		return undistorted
	}
	return distorted
}

// conclude returns the result of a search with at least one trial: the measurement of the largest fleet that has
// passed, or else of the first trial, with the reason why the search has ended.
func conclude(trials []Trial, finished bool, limit roomLimit) Result {
	best := lastPassed(trials)
	shown := trials[max(best, 0)]
	failed := trials[best+1:]
	res := shown.result
	res.Trials = trials
	res.Timelines = nil
	res.Summary = fmt.Sprintf("No trial stayed within %s.", res.Limits)
	capacity := 0
	if best >= 0 {
		capacity = shown.Devices
		res.Summary = fmt.Sprintf("The cluster took %s (%s) within %s.",
			count(capacity, "device"), bitRate(shown.Rate), res.Limits)
	}
	res.Figures = slices.Concat(Figures{
		{"capacity", float64(capacity), "devices within the limits", fmt.Sprint(capacity)},
	}, res.Figures)

	last := typicalFailure(failed)
	res.Generator.Bottleneck = last.Generator.Bottleneck // a trial that has passed is valid despite a busy generator
	switch {
	case !finished:
		res.Summary += " The search was not finished."
	case len(failed) == 0 && limit != noLimit:
		res.LimitedBy = string(limit)
		res.Summary += fmt.Sprintf(" The search stopped there, %s. To try more, %s.", limit.reason(), limit.remedy())
	case len(failed) == 0:
		res.LimitedBy = "devices"
		res.Summary += " It may take more: raise --devices."
	case res.Generator.Bottleneck != "":
		res.LimitedBy = "generator"
		res.Summary += fmt.Sprintf(" With %s the generator's machine was the limit, so the gateways may take more.",
			count(last.Devices, "device"))
	default:
		res.LimitedBy = "cluster"
		res.Summary += fmt.Sprintf(" It failed with %s: %s.", count(last.Devices, "device"), last.Failure)
	}
	res.Notes = slices.Concat(res.Notes, []string{fmt.Sprintf(
		"Latency is the 99th percentile of the round trips. The detailed figures are those of a trial with %s.",
		count(shown.Devices, "device"))})
	return res
}

func (r *Result) trialTable() table {
	rows := table{{"devices", "sent", "loss", "latency", "busiest gateway", "result"}}
	for _, t := range r.Trials {
		cpu := "-"
		if t.Busiest != nil {
			cpu = fmt.Sprintf("%.0f %% of a core", *t.Busiest)
		}
		rows = append(rows, []string{
			fmt.Sprint(t.Devices), bitRate(t.Rate), percent(t.Loss), t.latency(), cpu, t.outcome(),
		})
	}
	return rows
}
