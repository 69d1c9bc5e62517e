package cluster

import (
	"errors"
	"reflect"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/testenv/seeded"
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
		renamer := WithActor(ctx, []Actor{{Name: "admin"}, OwnActor}[i%2])
		check(t, a.RenameDevice(renamer, testKey(0), strconv.Itoa(i)))
		must(a.SearchAudit(AuditQuery{})) // so the index follows writes, the cut and the merge
	}
	_, err := a.CutAudit(ctx, 24*time.Hour, 24*time.Hour)
	check(t, err)
	pull(t, storeState{a}, storeState{b})
	all := records(t, a)
	wantLen(t, "records", all, 11*2+12) // CutAudit has deleted the first of a's twelve rounds
	slices.SortStableFunc(all, func(a, b AuditRecord) int { return a.Time.Compare(b.Time) })
	limit := rapid.OneOf(rapid.Just(time.Time{}), rapid.Map(rapid.Int64Range(0, 11), at))
	seeded.Check(t, func(t *rapid.T) {
		q := AuditQuery{
			Since:         limit.Draw(t, "since"),
			Until:         limit.Draw(t, "until"),
			Security:      rapid.Bool().Draw(t, "security"),
			Last:          rapid.IntRange(0, 20).Draw(t, "last"),
			Action:        rapid.SampledFrom([]string{"", "show", "rename"}).Draw(t, "action"),
			NoBookkeeping: rapid.Bool().Draw(t, "no bookkeeping"),
		}
		if rapid.Bool().Draw(t, "matches") {
			q.Matches = func(r AuditRecord) bool { return r.Seq%3 == 0 }
		}
		want := filter(all, func(r AuditRecord) bool {
			if (q.Action != "" && r.Action != q.Action) || (q.Matches != nil && !q.Matches(r)) {
				return false
			}
			if q.NoBookkeeping && r.Actor == OwnActor {
				return false
			}
			return !r.Time.Before(q.Since) && (q.Until.IsZero() || !r.Time.After(q.Until)) && (!q.Security || r.Level == model.AuditSecurity)
		})
		if q.Last > 0 {
			want = want[max(0, len(want)-q.Last):]
		}
		if got := must(a.SearchAudit(q)); len(got)+len(want) > 0 && !reflect.DeepEqual(got, want) {
			t.Fatalf("SearchAudit(%+v) = %v, want %v", q, got, want)
		}
		if got := len(must(a.SelectAudit(q))); got != len(want) {
			t.Fatalf("SelectAudit(%+v) has %d entries, want %d", q, got, len(want))
		}
	})
}

// Reading a record allocates, so the allocations show how many were read.
func TestNewestAuditRecordsCostTheirNumber(t *testing.T) {
	s := open(t, Config{Node: testNode(0)})
	const records = 2000
	appendAuditRecords(t, s, records)
	allocations := testing.AllocsPerRun(3, func() { wantLen(t, "records", must(s.SearchAudit(AuditQuery{Last: 10})), 10) })
	if allocations > records/2 {
		t.Errorf("SearchAudit(Last: 10) allocates %.0f times among %d records, want at most %d", allocations, records, records/2)
	}
}

func appendAuditRecords(t testing.TB, s *Store, n int) {
	const perWrite = 500
	for range n / perWrite {
		check(t, s.submit(t.Context(), func(t *tx) (err error) {
			for i := 0; i < perWrite && err == nil; i++ {
				err = t.appendAudit(AuditRecord{
					Actor: Actor{Name: "anna", Source: "password from 192.0.2.1"}, Level: model.AuditSecurity,
					Action: "change", Object: "device till-7 " + model.KeyString(testKey(0)),
					Changes: []FieldChange{{"tags", "till", "till,shop"}},
				})
			}
			return err
		}))
	}
}

// BenchmarkAuditPage reads the newest 50 of 200,000 records after a write, and counts all.
func BenchmarkAuditPage(b *testing.B) {
	s := open(b, Config{Node: testNode(0)})
	appendAuditRecords(b, s, 200_000)
	start := time.Now()
	must(s.SelectAudit(AuditQuery{}))
	first := time.Since(start)
	for b.Loop() {
		check(b, s.RecordAudit(by("anna"), "show", "key"))
		entries := must(s.SelectAudit(AuditQuery{}))
		for _, err := range s.ReadAudit(entries[len(entries)-50:]) {
			check(b, err)
		}
	}
	b.ReportMetric(first.Seconds(), "s/first")
}

func TestLastRemovedDevice(t *testing.T) {
	var passed atomic.Int64
	now := func() time.Time { return wallStart.Add(time.Duration(passed.Load())) }
	s := withPool(t, open(t, Config{Node: testNode(0), Now: now, Monotonic: now}), "10.0.0.0/24")
	for i, name := range []string{"till", "till", "till-2"} {
		add(t, s, name, testKey(i))
		check(t, s.RemoveDevice(by("anna"), testKey(i)))
		passed.Add(int64(time.Minute))
	}
	for _, age := range []time.Duration{0, 2 * UndoTime} {
		passed.Add(int64(age))
		if d, err := s.LastRemovedDevice("till"); d.Key != testKey(1) || err != nil {
			t.Errorf("after %v: LastRemovedDevice(till) = %x, %v, want %x", age, d.Key, err, testKey(1))
		}
		if _, err := s.LastRemovedDevice("til"); !errors.Is(err, model.ErrNotFound) {
			t.Errorf("after %v: LastRemovedDevice(til) = %v, want ErrNotFound", age, err)
		}
	}
	wantLen(t, "devices that can be restored", must(s.RemovedDevices()), 0)
}
