package main

import (
	"math"
	"slices"
	"strings"
	"testing"
)

func TestMedian(t *testing.T) {
	for _, c := range []struct {
		of   []float64
		want float64
	}{{[]float64{3, 1, 2}, 2}, {[]float64{4, 1}, 2.5}, {[]float64{5, 1, 2, 9}, 3.5}} {
		if got := median(c.of); got != c.want {
			t.Errorf("median(%v) = %v, want %v", c.of, got, c.want)
		}
	}
	if got := median(nil); !math.IsNaN(got) {
		t.Errorf("median(nil) = %v, want NaN", got)
	}
}

// Ratios compare figures of the same round. A round in which a figure is missing does not count.
func TestRatios(t *testing.T) {
	r := &result{Rounds: 3, Gateways: []string{"a", "b"}}
	for _, s := range []sample{
		{Round: 0, Gateway: "a", Value: 1},
		{Round: 0, Gateway: "b", Value: 2},
		{Round: 1, Gateway: "b", Value: 4},
		{Round: 2, Gateway: "b", Value: 1},
		{Round: 2, Gateway: "a", Value: 3},
	} {
		r.add(s.Gateway, "x", s.Round, s.Value)
	}
	if got, want := r.ratios("x", "b"), []float64{0.5, 3}; !slices.Equal(got, want) {
		t.Errorf("ratios = %v, want %v", got, want)
	}
	var out strings.Builder
	r.table(&out)
	if want := "1.75 [0.50–3.00]"; !strings.Contains(out.String(), want) {
		t.Errorf("the table lacks %q:\n%s", want, &out)
	}
}
