package main

import (
	"math/rand/v2"
	"testing"
	"time"
)

// Of 40 packets that are sent at once, the line takes one and queues 30 ms of them. The others are dropped.
func TestLineQueuesOneRoundTrip(t *testing.T) {
	d := direction{line: line{mbits: 10, millis: 30}, random: rand.New(rand.NewPCG(1, 2))}
	now := time.Now()
	for i := range 40 {
		at, ok := d.arrival(now, 1250) // takes 1 ms
		if want := i <= 30; ok != want {
			t.Errorf("packet %d arrives: %v, want %v", i, ok, want)
		}
		if want := time.Duration(16+i) * time.Millisecond; ok && at.Sub(now) != want {
			t.Errorf("packet %d arrives after %v, want %v", i, at.Sub(now), want)
		}
	}
}

func TestLineLosesAndReorders(t *testing.T) {
	d := direction{line: line{millis: 30, loss: 2, late: 5}, random: rand.New(rand.NewPCG(1, 2))}
	now := time.Now()
	lost, late := 0, 0
	for range 10_000 {
		if at, ok := d.arrival(now, 1250); !ok {
			lost++
		} else if at.Sub(now) == 15*time.Millisecond+lateBy {
			late++
		}
	}
	if lost < 150 || lost > 250 {
		t.Errorf("%d of 10,000 packets are lost, want about 200", lost)
	}
	if late < 400 || late > 600 {
		t.Errorf("%d of 10,000 packets are late, want about 500", late)
	}
}

func TestParseLine(t *testing.T) {
	const text, want = "20,30,0.5,0.3", "20 Mb/s 30 ms 0.5 % lost 0.3 % late"
	if got, err := parseLine(text); err != nil || got.String() != want {
		t.Errorf("parseLine(%q) = %v, %v; want %s", text, got, err, want)
	}
	for _, text := range []string{"", "20,30", "20,0,0,0", "-1,30,0,0", "20,30,100,0", "20,30,0,0,0", "NaN,30,0,0"} {
		if _, err := parseLine(text); err == nil {
			t.Errorf("parseLine(%q) succeeded, want an error", text)
		}
	}
}
