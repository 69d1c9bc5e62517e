package bench

import (
	"context"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

func TestFleetSizes(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		largest := rapid.IntRange(1, MaxDevices).Draw(t, "largest")
		smallest := rapid.IntRange(max(1, largest/searchRange), largest).Draw(t, "smallest")
		sizes := fleetSizes(smallest, largest)
		if sizes[0] != smallest || sizes[len(sizes)-1] != largest {
			t.Fatalf("%v has the wrong ends", sizes)
		}
		for i, n := range sizes[1:] {
			if n <= sizes[i] || n > sizes[i]*4/3+2 {
				t.Fatalf("%d follows %d", n, sizes[i])
			}
		}
	})
}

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
				trial.Devices, trial.Failure = devices, limits.failure(trial)
				trial.result = Result{Limits: limits, Generator: trial.Generator}
				return trial, nil
			})
			res := conclude(trials, err == nil, noLimit)
			if len(left) > 0 || res.Figures[0].value != c.capacity || res.LimitedBy != c.limitedBy {
				t.Errorf("%v devices, limited by %q, after %v", res.Figures[0].value, res.LimitedBy, trials)
			}
			if !strings.Contains(res.Summary, c.summary) {
				t.Errorf("%q lacks %q", res.Summary, c.summary)
			}
			if (res.Generator.Bottleneck != "") != (c.limitedBy == "generator") {
				t.Errorf("the bottleneck is %q", res.Generator.Bottleneck)
			}
		})
	}
}

func TestPlotOfTrials(t *testing.T) {
	var p page
	trials := []Trial{{Devices: 400, Loss: 1}, {Devices: 440, Loss: 90, Failure: "loss"}}
	p.trials("loss", trials, 1, func(t Trial) float64 { return t.Loss })
	// The axes show 395 to 440 devices, and 0 to 4 percent.
	want := []string{"event x1=56 x2=836 y1=145.0", "passed cx=142.7 cy=145.0", "failed cx=836.0 cy=10.0"}
	if slices.ContainsFunc(want, func(s string) bool { return !strings.Contains(p.String(), s) }) {
		t.Errorf("want %q in\n%s", want, p.String())
	}
}
