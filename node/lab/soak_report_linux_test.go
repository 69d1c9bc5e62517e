//go:build lab

package lab_test

import (
	"sync"
	"time"

	"gatemesh/node/lab/labtest"
)

// report ends the pings and logs the results.
func (s *soak) report(w wire) {
	s.t.Helper()
	var wg sync.WaitGroup
	for _, g := range s.soakDevices {
		wg.Go(func() { s.leave(g) })
	}
	wg.Wait()
	for i, p := range s.pings {
		s.stays = append(s.stays, stay{s.clients[i].Name, s.begin, p.Stop()})
	}
	for _, err := range s.errs {
		s.t.Error(err)
	}

	for _, f := range s.faults {
		s.t.Logf("%v: %s of %s, whole again after %v", labtest.Round(f.from.Sub(s.begin)), f.kind, f.gateway, labtest.Round(f.until.Sub(f.from)))
	}
	answered, lost := 0, make(map[string]int)
	for _, stay := range s.stays {
		answered += len(stay.log.Replies)
		var mine []time.Time
		for _, at := range stay.log.Lost {
			kind := s.cause(stay, at)
			if lost[kind]++; kind == quiet {
				mine = append(mine, at)
			}
		}
		if n := len(mine); n > 0 {
			s.t.Logf("%s lost %d pings for no known cause, from %v to %v", stay.who, n,
				labtest.Round(mine[0].Sub(s.begin)), labtest.Round(mine[n-1].Sub(s.begin)))
		}
	}
	kinds := make(map[string]int)
	for _, f := range s.faults {
		kinds[f.kind]++
	}
	forged := s.forged
	for _, g := range s.gws {
		forged += forgedAt(g)
	}
	var table labtest.Table
	table.Row("time", "devices", "pings answered", "changes", "gateways killed, ended, frozen", "lost then", "lost else", "lost when the machine dropped frames",
		"connecting", "connect p50", "p99", "handshake messages", "failed authentication", "MB streamed", "streams broken")
	table.Row(time.Since(s.begin), len(s.soakDevices)+len(s.clients), answered, s.changes,
		[]int{kinds["kill"], kinds["end"], kinds["freeze"]}, []int{lost["kill"], lost["end"], lost["freeze"]}, lost[quiet],
		lost[machine], lost[connecting], s.connects.P(.5), s.connects.P(.99), w.handshakes(-1), forged, s.streamed>>20, s.broken)
	s.t.Log(&table)
	s.lab.Must(lost[quiet] == 0, "0 pings lost but to a gateway that was taken away: %d", lost[quiet])
	s.lab.Must(lost["end"] == 0, "0 pings lost when a gateway ends as asked: %d", lost["end"])
	s.lab.Must(forged == 0, "0 packets fail authentication: %d", forged)
	s.t.Log(s.resources.table())
	writes := 2 * (s.changes["disabled"] + s.changes["replaced"])
	s.resources.mustLevelOff(s.lab, float64(writes)*2/3*auditRecordSize)
}

// Causes of a lost ping, besides a fault of a gateway.
const (
	quiet      = "none"
	connecting = "connecting"
	machine    = "machine" // it dropped frames then
)

// settle is how long after a fault pings may still be lost.
const settle = 3 * time.Second

// cause returns what probably caused a lost ping.
func (s *soak) cause(st stay, at time.Time) string {
	if len(st.log.Replies) == 0 || at.Before(st.log.Replies[0].At) {
		return connecting
	}
	for _, f := range s.faults {
		if at.After(f.from.Add(-time.Second)) && at.Before(f.from.Add(settle)) {
			return f.kind
		}
	}
	for _, seen := range s.drops {
		if at.After(seen.Add(-2*dropEvery)) && at.Before(seen.Add(dropEvery)) {
			return machine
		}
	}
	if at.Before(s.begin) {
		return connecting
	}
	return quiet
}
