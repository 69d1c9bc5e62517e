package cluster

import (
	"reflect"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
)

// TestSearchAudit compares with a filter over all records, of two gateways whose clocks stand still and are set back.
func TestSearchAudit(t *testing.T) {
	var day atomic.Int64
	at := func(day int64) time.Time { return wallStart.AddDate(0, 0, int(day)) }
	now := func() time.Time { return at(day.Load()) }
	passed := func() time.Time { return at(min(day.Load(), 2)) } // the later days are jumps
	a, b := open(t, Config{Node: testNode(0), Now: now, Monotonic: passed}), open(t, Config{Node: testNode(1), Now: now, Monotonic: passed})
	ctx := WithActor(t.Context(), Actor{Name: "admin"})
	add(t, withPool(t, a, "10.0.0.0/24"), "phone", testKey(0))
	for i, d := range []int64{0, 1, 1, 1, 2, 5, 9, 9, 3, 3, 4, 10} {
		day.Store(d)
		check(t, b.RecordAudit(ctx, "show", strconv.Itoa(i)))
		check(t, a.RecordAudit(ctx, "show", strconv.Itoa(i)))
		check(t, a.RenameDevice(ctx, testKey(0), strconv.Itoa(i)))
	}
	_, err := a.CutAudit(ctx, 24*time.Hour, 24*time.Hour)
	check(t, err)
	pull(t, storeState{a}, storeState{b})
	all := records(t, a)
	wantLen(t, "records", all, 11*2+12) // CutAudit has deleted the first of a's twelve rounds
	slices.SortStableFunc(all, func(a, b AuditRecord) int { return a.Time.Compare(b.Time) })
	limit := rapid.OneOf(rapid.Just(time.Time{}), rapid.Map(rapid.Int64Range(0, 11), at))
	rapid.Check(t, func(t *rapid.T) {
		q := AuditQuery{
			Since:    limit.Draw(t, "since"),
			Until:    limit.Draw(t, "until"),
			Security: rapid.Bool().Draw(t, "security"),
			Last:     rapid.IntRange(0, 20).Draw(t, "last"),
		}
		want := filter(all, func(r AuditRecord) bool {
			return !r.Time.Before(q.Since) && (q.Until.IsZero() || !r.Time.After(q.Until)) && (!q.Security || r.Level == model.AuditSecurity)
		})
		if q.Last > 0 {
			want = want[max(0, len(want)-q.Last):]
		}
		if got := must(a.SearchAudit(q)); len(got)+len(want) > 0 && !reflect.DeepEqual(got, want) {
			t.Fatalf("SearchAudit(%+v) = %v, want %v", q, got, want)
		}
	})
}
