package membership

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/mesh"
)

// The most severe answer decides, whatever the order of the members.
func TestRoundFailure(t *testing.T) {
	silent := errors.New("silent")
	policy := &mesh.RefusedError{Reason: "joins are off", Final: true}
	for _, c := range []struct {
		name    string
		results []error
		want    severity
		text    string
	}{
		{"no member", nil, temporary, "no member"},
		{"all are silent", []error{silent, silent}, temporary, "silent"},
		{"an unauthenticated refusal", []error{&mesh.RefusedError{Reason: "not authenticated"}}, temporary, "refuses: not authenticated"},
		{"one is the wrong member", []error{silent, mesh.ErrWrongMember}, temporary, ""},
		{"all are wrong members", []error{mesh.ErrWrongMember, mesh.ErrWrongMember}, mismatch, "is not the one that issued"},
		{"another key", []error{silent, mesh.ErrWrongKey}, mismatch, "has another key"},
		{"an interrupted join", []error{silent, fmt.Errorf("join: %w", errPartialJoin)}, mismatch, "interrupted join"},
		{"a final refusal", []error{silent, mesh.ErrWrongKey, policy}, final, "refuses: joins are off"},
	} {
		t.Run(c.name, func(t *testing.T) {
			for range 2 {
				slices.Reverse(c.results)
				err := round{targets: make([]joinTarget, len(c.results)), results: c.results}.failure(nil)
				if got := severityOf(err); got != c.want {
					t.Errorf("the failure of %v has severity %d, want %d", c.results, got, c.want)
				}
				if !strings.Contains(err.Error(), c.text) {
					t.Errorf("the failure of %v is %q, want it to contain %q", c.results, err, c.text)
				}
			}
		})
	}
}

// Without an election a gateway never goes on alone. With winsIfAlone it does so only if the search has found nobody.
func TestEntryNeedsAnElection(t *testing.T) {
	for _, c := range []struct {
		name  string
		round round
		wins  bool
	}{
		{"nobody is found", round{}, true},
		{"the search fails", round{err: errors.New("search failed")}, false},
		{"a member is silent", round{targets: make([]joinTarget, 1), results: []error{errors.New("silent")}}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			if (entry{}).evaluate(c.round, time.Now()) == nil {
				t.Error("evaluate without an election = nil, want an error")
			}
			if err := (entry{election: winsIfAlone}).evaluate(c.round, time.Now()); (err == nil) != c.wins {
				t.Errorf("evaluate with winsIfAlone = %v, want a win: %v", err, c.wins)
			}
		})
	}
}
