package bench

import (
	"encoding/json"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// Result is what a run has measured. Its JSON is described in docs/bench.md.
type Result struct {
	Kind    string    `json:"kind"`
	Title   string    `json:"title"`             // what was done
	Summary string    `json:"summary"`           // the outcome, in whole sentences
	Failure string    `json:"failure,omitempty"` // the error of the run
	Started time.Time `json:"started"`
	Seconds float64   `json:"seconds"` // duration of the measurement, without setup and cleanup
	Devices int       `json:"devices"`
	Own     bool      `json:"own_cluster"` // the gateways were started for the run, on the generator's machine
	Version string    `json:"version"`     // of the gateway used for API calls

	Figures   Figures       `json:"figures"`
	Times     Distributions `json:"times"` // the first is the run's main measurement
	Timeline  Timeline      `json:"timeline"`
	Gateways  []Gateway     `json:"gateways"`
	Generator Generator     `json:"generator"`
	Events    []Event       `json:"events,omitempty"`
	Notes     []string      `json:"notes,omitempty"` // help in interpreting the figures, in whole sentences
}

// Figures are single numbers. In JSON they are an object.
type Figures []figure

type figure struct {
	key         string
	value       float64
	label, text string // human-readable; "" for a figure that appears only in JSON
}

func (r *Result) figure(key, label string, value float64, text string) {
	r.Figures = append(r.Figures, figure{key, value, label, text})
}

// MarshalJSON implements [json.Marshaler].
func (all Figures) MarshalJSON() ([]byte, error) {
	byKey := map[string]float64{}
	for _, f := range all {
		byKey[f.key] = math.Round(f.value*1e6) / 1e6
	}
	return json.Marshal(byKey)
}

// Distributions is encoded as a JSON object.
type Distributions []Distribution

// MarshalJSON implements [json.Marshaler].
func (all Distributions) MarshalJSON() ([]byte, error) {
	byKey := map[string]Distribution{}
	for _, d := range all {
		byKey[d.key] = d
	}
	return json.Marshal(byKey)
}

// Distribution summarises durations, in milliseconds. All values are 0 if Count is 0.
type Distribution struct {
	key       string
	Label     string  `json:"label"`
	Count     int     `json:"count"`
	Min       float64 `json:"min_ms"`
	Median    float64 `json:"median_ms"`
	P90       float64 `json:"p90_ms"`
	P99       float64 `json:"p99_ms"`
	Max       float64 `json:"max_ms"`
	Histogram []Bin   `json:"histogram"`
}

// Bin counts the durations from From to less than To milliseconds.
type Bin struct {
	From  float64 `json:"from_ms"`
	To    float64 `json:"to_ms"`
	Count int     `json:"count"`
}

// Timeline is a rate over the time of the measurement.
type Timeline struct {
	Label     string    `json:"label"`
	Step      float64   `json:"step_s"`
	PerSecond []float64 `json:"per_second"`
}

// Gateway holds one gateway's figures for a run. A nil field is unknown or does not apply.
type Gateway struct {
	Name    string   `json:"name"`
	Before  *int     `json:"devices_before,omitempty"` // the run's devices before the outage
	Devices *int     `json:"devices,omitempty"`        // the run's devices at the end
	CPU     *float64 `json:"cpu_s,omitempty"`          // total CPU time during the measurement
}

// Generator holds the figures of the load generator, which is this process.
type Generator struct {
	System     string  `json:"system"`
	Cores      int     `json:"cores"`
	CPU        float64 `json:"cpu_s"`
	Lag        float64 `json:"lag_p99_ms"`           // 99th percentile of its scheduling delay
	Unsent     float64 `json:"unsent_percent"`       // share of pings skipped because it lagged
	Bottleneck string  `json:"bottleneck,omitempty"` // why it limited the result; "" if it did not
}

// Event is something that happened during a run.
type Event struct {
	At   float64 `json:"at_s"` // seconds since the start of the measurement; 0 if earlier
	Text string  `json:"text"`
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// digits formats v with three significant digits, or as an integer if it has more digits before the point.
func digits(v float64) string {
	if v >= 999.5 || v <= 0 {
		return strconv.FormatFloat(v, 'f', 0, 64)
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 3, 64), 64)
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

// ms formats milliseconds in a readable unit.
func ms(v float64) string {
	switch {
	case v < 999.5:
		return digits(v) + " ms"
	case v < 120e3:
		return digits(v/1e3) + " s"
	}
	return digits(v/60e3) + " min"
}

func span(d time.Duration) string { return ms(milliseconds(d)) }

func percent(v float64) string { return digits(v) + " %" }

func bitRate(perSecond float64) string {
	if perSecond >= 999.5e6 {
		return digits(perSecond/1e9) + " Gbit/s"
	}
	return digits(perSecond/1e6) + " Mbit/s"
}

func count(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}

// share formats a count such as "3 of 5 devices".
func share(n, all int, noun string) string { return fmt.Sprint(n, " of ", count(all, noun)) }

// printable replaces non-printable characters, which could control a terminal. Names and errors come from gateways.
func printable(s string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return unicode.ReplacementChar
		}
		return r
	}, s)
}
