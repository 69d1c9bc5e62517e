package discovery

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

func TestElection(t *testing.T) {
	low, mid, high := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	at := func(e *election, ms time.Duration) (role, bool) { return e.decide(ms * time.Millisecond) }
	expect := func(what string, as, wantAs role, begin, want bool) {
		t.Helper()
		if as != wantAs || begin != want {
			t.Errorf("%s: role %d, begin %v", what, as, begin)
		}
	}
	e := election{self: mid}
	as, begin := at(&e, 1000)
	expect("listening", as, roleCandidate, begin, false)
	e.observe(beacon{role: roleCandidate, id: high, count: 1}, 0)
	as, begin = at(&e, 1750)
	expect("the lowest", as, roleFounder, begin, false)
	e.observe(beacon{role: roleCandidate, id: low, count: 1}, 1800*time.Millisecond)
	as, begin = at(&e, 1900)
	expect("a lower one comes too late", as, roleFounder, begin, false)
	e.observe(beacon{role: roleFounder, id: high, count: 2}, 1900*time.Millisecond)
	as, begin = at(&e, 2100)
	expect("a higher claim does not count", as, roleFounder, begin, true)
	e.observe(beacon{role: roleFounder, id: low, count: 2}, 2100*time.Millisecond)
	as, begin = at(&e, 2200)
	expect("a lower claim does", as, roleCandidate, begin, false)
	as, begin = at(&e, 16000)
	expect("it still may come", as, roleCandidate, begin, false)
	as, begin = at(&e, 17200)
	expect("it does not", as, roleFounder, begin, false)

	e = election{self: mid}
	for i := range 1000 {
		e.observe(beacon{role: roleCandidate, id: gateway.ID{0, byte(i), byte(i >> 8)}, count: 1}, 0)
	}
	if len(e.others) > maxCandidates {
		t.Errorf("%d starters are remembered", len(e.others))
	}
	e.observe(beacon{role: roleCandidate, id: gateway.ID{0, 1}, count: 1}, 2*time.Second) // replayed
	if as, _ = at(&e, 3100); as != roleFounder {
		t.Error("a count that does not rise is taken for life")
	}
}
