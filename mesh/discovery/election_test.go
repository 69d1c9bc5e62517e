package discovery

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

// The candidate with the lowest ID becomes the founder. A founder yields only to another founder with a lower ID.
func TestElection(t *testing.T) {
	const ms = time.Millisecond
	low, mid, high := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	e := election{self: mid}
	for _, step := range []struct {
		name        string
		heard       beacon // zero: none
		heardAt     time.Duration
		at          time.Duration
		wantRole    role
		wantCreates bool
	}{
		{name: "it listens first", at: 1000 * ms, wantRole: roleCandidate},
		{
			name:     "it has the lowest ID",
			heard:    beacon{role: roleCandidate, id: high, count: 1},
			at:       1750 * ms,
			wantRole: roleFounder,
		},
		{
			name:     "a lower candidate comes too late",
			heard:    beacon{role: roleCandidate, id: low, count: 1},
			heardAt:  1800 * ms,
			at:       1900 * ms,
			wantRole: roleFounder,
		},
		{
			name:        "a higher founder does not count",
			heard:       beacon{role: roleFounder, id: high, count: 2},
			heardAt:     1900 * ms,
			at:          2100 * ms,
			wantRole:    roleFounder,
			wantCreates: true,
		},
		{
			name:     "a lower founder counts",
			heard:    beacon{role: roleFounder, id: low, count: 2},
			heardAt:  2100 * ms,
			at:       2200 * ms,
			wantRole: roleCandidate,
		},
		{name: "the founders are silent for less than founderGone", at: 16000 * ms, wantRole: roleCandidate},
		{name: "the founders are gone", at: 17200 * ms, wantRole: roleFounder},
	} {
		e.observe(step.heard, step.heardAt)
		if got, creates := e.decide(step.at); got != step.wantRole || creates != step.wantCreates {
			t.Errorf("%s: decide(%v) = %d, %t, want %d, %t", step.name, step.at, got, creates, step.wantRole, step.wantCreates)
		}
	}
}

// Many candidates take bounded memory, and a replayed beacon does not keep its candidate alive.
func TestElectionWithReplayedBeacons(t *testing.T) {
	e := election{self: gateway.ID{2}}
	for i := range 1000 {
		e.observe(beacon{role: roleCandidate, id: gateway.ID{0, byte(i), byte(i >> 8)}, count: 1}, 0)
	}
	if len(e.others) > maxCandidates {
		t.Errorf("%d candidates are remembered, want at most %d", len(e.others), maxCandidates)
	}
	e.observe(beacon{role: roleCandidate, id: gateway.ID{0, 1}, count: 1}, 2*time.Second) // replayed
	if got, _ := e.decide(3100 * time.Millisecond); got != roleFounder {
		t.Errorf("after candidateGone the role is %d, want founder: a replayed beacon is no sign of life", got)
	}
}
