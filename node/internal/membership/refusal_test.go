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
	silent, policy := errors.New("silent"), &mesh.RefusedError{Reason: "joins are off", Final: true}
	for _, c := range []struct {
		results []error
		want    severity
		text    string
	}{
		{nil, temporary, "no member"},
		{[]error{silent, silent}, temporary, "silent"},
		{[]error{&mesh.RefusedError{Reason: "not authenticated"}}, temporary, "refuses: not authenticated"},
		{[]error{silent, mesh.ErrWrongMember}, temporary, ""},
		{[]error{mesh.ErrWrongMember, mesh.ErrWrongMember}, mismatch, "is not the one that issued"},
		{[]error{silent, mesh.ErrWrongKey}, mismatch, "has another key"},
		{[]error{silent, fmt.Errorf("join: %w", errPartialJoin)}, mismatch, "interrupted join"},
		{[]error{silent, mesh.ErrWrongKey, policy}, final, "refuses: joins are off"},
	} {
		for range 2 {
			slices.Reverse(c.results)
			err := round{targets: make([]joinTarget, len(c.results)), results: c.results}.failure(nil)
			if severityOf(err) != c.want || !strings.Contains(err.Error(), c.text) {
				t.Errorf("%v: got %q of severity %d", c.results, err, severityOf(err))
			}
		}
	}
}

// Without an election a gateway never goes on alone, and with the LAN's only if the search has found nobody.
func TestEntryNeedsAnElection(t *testing.T) {
	nobody, failed := round{}, round{err: errors.New("search failed")}
	silent := round{targets: make([]joinTarget, 1), results: []error{errors.New("silent")}}
	for i, r := range []round{nobody, failed, silent} {
		if (entry{}).evaluate(r, time.Now()) == nil {
			t.Errorf("%+v: alone without an election", r)
		}
		if err := (entry{election: winsIfAlone}).evaluate(r, time.Now()); (err == nil) != (i == 0) {
			t.Errorf("%+v: %v", r, err)
		}
	}
}
