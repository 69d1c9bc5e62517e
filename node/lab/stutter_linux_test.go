//go:build lab

package lab_test

import (
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// One of three gateways gets worse step by step, and then runs for 0.3 s in every 3.3 s, as on a host that swaps. Its
// devices move to the other gateways, which name it in their status. The devices return afterwards.
func TestLabStutter(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	clients := addClients(t, lab, gws[0], 6)
	connect(t, lab, clients)
	pings := startPings(lab, clients)
	counts, _ := servingGateways(t, gws, clients)
	i := largest(counts)
	sick, healthy := gws[i], gws[(i+1)%len(gws)]
	stutter := func(times int, pause, run time.Duration) {
		for range times {
			sick.Freeze()
			lab.Observe(pause)
			sick.Resume()
			lab.Observe(run)
		}
	}

	stutter(20, 250*time.Millisecond, 150*time.Millisecond)
	began := time.Now()
	stutter(20, 3*time.Second, 300*time.Millisecond)
	counts, _ = servingGateways(t, gws, clients)
	lab.Must(counts[i] == 0, "no device uses the gateway that stutters: %v", counts)
	status := healthy.CLI("status")
	lab.Must(strings.Contains(status, "[gateway-stutters]"), "status at %s shows the problem:\n%s", healthy.Name, status)
	pings.waitBack(time.Now(), everyClient)
	for k, log := range pings.stop() {
		percent := promptPercent(log, began)
		lab.Measure(percent >= 90, "at least 90 %% of the pings of %s are answered within a second: %d %%",
			clients[k].Name, percent)
	}
	lab.Eventually(2*time.Minute, "devices return", func() bool {
		counts, _ = servingGateways(t, gws, clients)
		return counts[i] > 0
	})
}

// promptPercent returns the share of the pings since the given time that were answered within a second. It counts the
// pings by their sequence numbers, because ping sends less often than it is asked to. The last ping must have a reply.
func promptPercent(log labtest.PingLog, since time.Time) int {
	var before, last, prompt int
	for _, r := range log.Replies {
		last = max(last, r.Seq)
		if r.At.Before(since) {
			before = last
		} else if r.RTT < time.Second {
			prompt++
		}
	}
	return 100 * prompt / (last - before)
}
