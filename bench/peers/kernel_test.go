package main

import (
	"testing"
	"time"
)

func TestKernelWorkersComeAndGo(t *testing.T) {
	var w kernelWorkers
	for _, step := range []struct {
		what   string
		clocks map[int]time.Duration
		want   time.Duration
	}{
		{"at first", map[int]time.Duration{1: 100, 2: 50}, 150},
		{"one has worked", map[int]time.Duration{1: 110, 2: 50}, 160},
		{"one has begun", map[int]time.Duration{1: 110, 2: 50, 3: 5}, 165},
		{"one has ended", map[int]time.Duration{2: 51, 3: 5}, 166},
		{"an ID is used again", map[int]time.Duration{2: 4, 3: 5}, 170},
	} {
		w.update(step.clocks)
		if w.sum != step.want {
			t.Errorf("%s: the sum is %d, want %d", step.what, w.sum, step.want)
		}
	}
}

func TestAccountsInterrupts(t *testing.T) {
	for stat, want := range map[string]bool{
		"cpu  17660 0 3833 13400 539 0 109 431 0 0\n":  false,
		"cpu  17660 0 3833 13400 539 72 109 431 0 0\n": true,
		"": false,
	} {
		if got := accountsInterrupts(stat); got != want {
			t.Errorf("accountsInterrupts(%q) = %v, want %v", stat, got, want)
		}
	}
}
