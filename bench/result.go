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
	Summary string    `json:"summary"`           // what came of it, in whole sentences
	Failure string    `json:"failure,omitempty"` // the error of the run
	Started time.Time `json:"started"`
	Seconds float64   `json:"seconds"` // of the measurement, without preparing and cleaning up
	Devices int       `json:"devices"`
	Own     bool      `json:"own_cluster"` // the gateways were started for the run, on the generator's machine
	Version string    `json:"version"`     // of the gateway that was asked

	Figures   Figures       `json:"figures"`
	Times     Distributions `json:"times"` // the first is what the run is about
	Timeline  Timeline      `json:"timeline"`
	Gateways  []Gateway     `json:"gateways"`
	Generator Generator     `json:"generator"`
	Events    []Event       `json:"events,omitempty"`
	Notes     []string      `json:"notes,omitempty"` // for reading the figures, in whole sentences
}

// Figures are single numbers. In JSON they are an object.
type Figures []figure

type figure struct {
	key         string
	value       float64
	label, text string // for people; "": it is for programs only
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

// Distributions are an object in JSON.
type Distributions []Distribution

// MarshalJSON implements [json.Marshaler].
func (all Distributions) MarshalJSON() ([]byte, error) {
	byKey := map[string]Distribution{}
	for _, d := range all {
		byKey[d.key] = d
	}
	return json.Marshal(byKey)
}

// Distribution describes durations, in milliseconds. All are 0 if Count is.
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

// Gateway is one gateway's part in a run. What is nil is not known, or does not apply.
type Gateway struct {
	Name    string   `json:"name"`
	Before  *int     `json:"devices_before,omitempty"` // of the run, before a gateway went
	Devices *int     `json:"devices,omitempty"`        // of the run, at its end
	CPU     *float64 `json:"cpu_s,omitempty"`          // for all that it did meanwhile
}

// Generator is the part of this process.
type Generator struct {
	System     string  `json:"system"`
	Cores      int     `json:"cores"`
	CPU        float64 `json:"cpu_s"`
	Lag        float64 `json:"lag_p99_ms"`           // how long it waited for a core, one time in a hundred
	Unsent     float64 `json:"unsent_percent"`       // of the pings, left out because it was late
	Bottleneck string  `json:"bottleneck,omitempty"` // why the result shows its limits; "": it does not
}

// Event is something that happened during a run.
type Event struct {
	At   float64 `json:"at_s"` // from the beginning of the measurement; 0: before it
	Text string  `json:"text"`
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// digits writes a number with three significant digits, or all before the point.
func digits(v float64) string {
	if v >= 999.5 || v <= 0 {
		return strconv.FormatFloat(v, 'f', 0, 64)
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 3, 64), 64)
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

// ms writes milliseconds as people read them.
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

// share writes how many of all a sentence is about.
func share(n, all int, noun string) string { return fmt.Sprint(n, " of ", count(all, noun)) }

// printable replaces what could steer a terminal. Names and errors come from gateways.
func printable(s string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return unicode.ReplacementChar
		}
		return r
	}, s)
}
