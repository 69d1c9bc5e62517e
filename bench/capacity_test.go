package bench

import (
	"context"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// The trials run from the smallest to the largest fleet, and each is at most a third larger than the trial before.
func TestFleetSizes(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		largest := rapid.IntRange(1, MaxDevices).Draw(t, "largest")
		smallest := rapid.IntRange(max(1, largest/searchRange), largest).Draw(t, "smallest")
		sizes := fleetSizes(smallest, largest)
		if sizes[0] != smallest || sizes[len(sizes)-1] != largest {
			t.Fatalf("fleetSizes(%d, %d) = %v, want those numbers at its ends", smallest, largest, sizes)
		}
		for i, n := range sizes[1:] {
			if n <= sizes[i] || n > sizes[i]*4/3+2 {
				t.Fatalf("fleetSizes has %d after %d, want growth by at most a third", n, sizes[i])
			}
		}
	})
}

// The search tries 10, 20 and 30 devices, and repeats a trial that fails. Each row has the trials' outcomes in order.
func TestSearch(t *testing.T) {
	limits := Limits{Loss: 1, Latency: 50}
	var (
		good        = Trial{Loss: 1, P99: 50}
		lossy       = Trial{Loss: 1.1}
		slow        = Trial{P99: 51}
		unserved    = Trial{Unserved: 1}
		unprotected = Trial{Unprotected: 1}
		goodAndBusy = Trial{Generator: Generator{Bottleneck: "busy"}}
		slowAndBusy = Trial{P99: 51, Generator: Generator{Bottleneck: "busy"}}
		unsent      = Trial{Generator: Generator{Unsent: 1, Bottleneck: "unsent"}}
	)
	for _, c := range []struct {
		name               string
		trials             []Trial // a further trial is interrupted
		capacity           float64
		limitedBy, summary string
	}{
		{"all pass", []Trial{good, good, goodAndBusy}, 30, "devices", "raise --devices"},
		{"stalls", []Trial{slow, slow, good, lossy, lossy, good, good}, 30, "devices", "took 30 devices"},
		{"loss", []Trial{good, goodAndBusy, lossy, lossy, lossy}, 20, "cluster", "30 devices: too much loss"},
		{"latency", []Trial{slowAndBusy, good, slow, slow, slow}, 10, "cluster", "20 devices: too much latency"},
		{"not connected", []Trial{good, unserved, unprotected, unprotected}, 10, "cluster", "1 device not protected"},
		{"generator stalls once", []Trial{good, lossy, lossy, unsent}, 10, "cluster", "too much loss"},
		{"busy generator", []Trial{good, slowAndBusy, slowAndBusy, slow}, 10, "generator", "may take more"},
		{"load not offered", []Trial{good, unsent, unsent, unsent}, 10, "generator", "may take more"},
		{"none passes", []Trial{slow, slow, slow}, 0, "cluster", "No trial stayed within 1 % loss and 50 ms"},
		{"interrupted", []Trial{good, slow}, 10, "", "not finished"},
	} {
		t.Run(c.name, func(t *testing.T) {
			left := c.trials
			trials, err := search([]int{10, 20, 30}, func(devices int) (Trial, error) {
				if len(left) == 0 {
					return Trial{}, context.Canceled
				}
				trial := left[0]
				left = left[1:]
				trial.Failure = limits.failure(trial)
				trial.Devices = devices
				trial.result = Result{Limits: limits, Generator: trial.Generator}
				return trial, nil
			})
			res := conclude(trials, err == nil, noLimit)
			if len(left) > 0 {
				t.Errorf("search ends after %v, want %d more trials", trials, len(left))
			}
			if got := res.Figures[0].value; got != c.capacity {
				t.Errorf("the capacity is %v devices, want %v", got, c.capacity)
			}
			if res.LimitedBy != c.limitedBy {
				t.Errorf("LimitedBy = %q, want %q", res.LimitedBy, c.limitedBy)
			}
			if !strings.Contains(res.Summary, c.summary) {
				t.Errorf("Summary = %q, want %q in it", res.Summary, c.summary)
			}
			if want := c.limitedBy == "generator"; (res.Generator.Bottleneck != "") != want {
				t.Errorf("the generator's bottleneck is %q, want one: %v", res.Generator.Bottleneck, want)
			}
		})
	}
}

func TestPlotOfTrials(t *testing.T) {
	var p page
	trials := []Trial{{Devices: 400, Loss: 1}, {Devices: 440, Loss: 90, Failure: "loss"}}
	p.trials("loss", trials, 1, func(t Trial) float64 { return t.Loss })
	// The axes show 395 to 440 devices, and 0 to 4 percent.
	for _, want := range []string{"event x1=56 x2=836 y1=145.0", "passed cx=142.7 cy=145.0", "failed cx=836.0 cy=10.0"} {
		if !strings.Contains(p.String(), want) {
			t.Errorf("the plot lacks %q:\n%s", want, p.String())
		}
	}
}
