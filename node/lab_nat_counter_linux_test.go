package node_test

import (
	"bytes"
	"fmt"
	"sync"
	"testing"

	"gatemesh/node/labtest"
)

// TestLabNATCounters boots devices again and again and watches their counters, because gateways repeat responses.
func TestLabNATCounters(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full: it takes a hundred boots to happen once")
	}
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
	const boots = 60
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
		twice := countersUsedTwice(recordings[i])
		lab.Require(twice == 0, "%v uses no counter twice in %d boots: %d", r, boots, twice)
	}
}

// countersUsedTwice counts transport messages that differ from an earlier one with the same addresses, ports, receiver
// index and counter.
func countersUsedTwice(recording *labtest.Recording) (n int) {
	seen := make(map[string][]byte)
	for _, packet := range recording.Packets() {
		if m := labtest.Payload(packet); len(m) >= 32 && m[0] == labtest.Data {
			header := string(packet[12:24]) + string(m[:16])
			if earlier, ok := seen[header]; ok && !bytes.Equal(earlier, m) {
				n++
			}
			seen[header] = m
		}
	}
	return n
}
