package main

import (
	"math/rand/v2"
	"testing"
	"time"
)

func TestLineQueuesOneRoundTrip(t *testing.T) {
	d, now := direction{line: line{mbits: 10, millis: 30}, random: rand.New(rand.NewPCG(1, 2))}, time.Now()
	for i := range 40 {
		at, ok := d.arrival(now, 1250) // takes 1 ms
		if want := time.Duration(16+i) * time.Millisecond; ok != (i <= 30) || ok && at.Sub(now) != want {
			t.Errorf("packet %d arrives after %v: %v", i, at.Sub(now), ok)
		}
	}
}

func TestLineLosesAndReorders(t *testing.T) {
	d, now := direction{line: line{millis: 30, loss: 2, late: 5}, random: rand.New(rand.NewPCG(1, 2))}, time.Now()
	lost, late := 0, 0
	for range 10_000 {
		if at, ok := d.arrival(now, 1250); !ok {
			lost++
		} else if at.Sub(now) == 15*time.Millisecond+lateBy {
			late++
		}
	}
	if lost < 150 || lost > 250 || late < 400 || late > 600 {
		t.Errorf("%d packets are lost and %d late", lost, late)
	}
}

func TestParseLine(t *testing.T) {
	if n, err := parseLine("20,30,0.5,0.3"); err != nil || n.String() != "20 Mb/s 30 ms 0.5 % lost 0.3 % late" {
		t.Error(n, err)
	}
	for _, text := range []string{"", "20,30", "20,0,0,0", "-1,30,0,0", "20,30,100,0", "20,30,0,0,0", "NaN,30,0,0"} {
		if _, err := parseLine(text); err == nil {
			t.Errorf("%q is accepted", text)
		}
	}
}
