//go:build lab

package lab_test

import (
	"bytes"
	"fmt"
	"sync"
	"testing"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// TestLabNATCounters boots devices again and again and watches their counters, because gateways repeat responses.
func TestLabNATCounters(t *testing.T) {
	lab := newLab(t)
	gws := lopsidedGateways(t, lab, fileNew)
	var all []*resident
	var recordings []*labtest.Recording
	for i, kind := range labtest.Routers {
		name := fmt.Sprint("device", i)
		home := lab.Home(name, kind)
		all = append(all, newResident(gws[0], name, home, fileNew))
		recordings = append(recordings, home.Outside.RecordAll(labtest.Internet, labtest.WireGuardPort))
	}
	waitEnrolled(lab, gws)
	boots := size(testenv.Size(20, 60), 60) // of each device; a mistake shows about once in a hundred boots
	for range boots {
		for _, r := range all {
			r.boot(t)
			r.waitReply(lab, r.Started)
		}
		lab.Observe(3 * pingEvery)
		var wg sync.WaitGroup
		for _, r := range all {
			wg.Go(func() {
				r.ping.Stop()
				r.Down()
			})
		}
		wg.Wait()
	}
	for i, r := range all {
		twice, counters := countersUsedTwice(recordings[i])
		lab.Must(counters >= boots, "%v: the recording has the counters of %d boots: %d", r, boots, counters)
		lab.Must(twice == 0, "%v uses no counter twice in %d boots: %d", r, boots, twice)
	}
}

// countersUsedTwice counts transport messages that differ from an earlier one with the same addresses, ports, receiver
// index and counter. It also returns the number of different counters.
func countersUsedTwice(recording *labtest.Recording) (twice, counters int) {
	seen := make(map[string][]byte)
	for _, packet := range recording.Packets() {
		if m := labtest.Payload(packet); len(m) >= 32 && m[0] == labtest.Data {
			header := string(packet[12:24]) + string(m[:16])
			if earlier, ok := seen[header]; ok && !bytes.Equal(earlier, m) {
				twice++
			}
			seen[header] = m
		}
	}
	return twice, len(seen)
}
