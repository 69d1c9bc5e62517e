package alert

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

func raisedAt(at time.Time, by byte) raised {
	return raised{Since: at.UnixMilli(), By: gateway.ID{by}, Category: "disk", Severity: critical, Text: "full"}
}

func TestCopiesMergeInAnyOrder(t *testing.T) {
	k := key{Rule: "disk-full"}
	now := time.Now()
	copies := []entry{
		{Key: k, Episode: 1, Raised: raisedAt(now, 2), Deliveries: map[string]delivery{"a": {Messages: "y"}}},
		{Key: k, Episode: 1, Raised: raisedAt(now, 1), Deliveries: map[string]delivery{"a": {"z", true}, "b": {Messages: "z"}}, Resolved: 5},
		{Key: k, Episode: 1, Raised: raisedAt(now.Add(time.Second), 0), Resolved: 7, Obsolete: true},
		{Key: k, Episode: 2, Raised: raisedAt(now, 3)},
	}
	want := entry{
		Key:        k,
		Episode:    1,
		Raised:     raisedAt(now, 1),
		Resolved:   7,
		Obsolete:   true,
		Deliveries: map[string]delivery{"a": {Messages: "y z"}, "b": {Messages: "z"}},
	}
	for range 50 {
		rand.Shuffle(len(copies), reflect.Swapper(copies))
		l := newNotificationLog("c")
		for i, e := range slices.Concat(copies, copies) {
			if _, changed := l.merge(e); changed && i >= len(copies) {
				t.Fatalf("a second merge of %+v reports a change", e)
			}
		}
		want.id = l.idOf(k, 1)
		if got := *l.entries[want.id]; !reflect.DeepEqual(got, want) {
			t.Fatalf("merging %+v\ngives %+v\nwant  %+v", copies, got, want)
		}
		if got := l.firing(k).Episode; got != 2 {
			t.Fatalf("after merging %+v, episode %d fires, want 2", copies, got)
		}
	}
}

func TestNotificationLogIsBoundedAndRepeatsNoID(t *testing.T) {
	l := newNotificationLog("c")
	ids := map[string]bool{}
	now := time.Now()
	for i := range 600 {
		now = now.Add(time.Minute)
		if i%400 == 0 { // the log forgets all earlier episodes
			now = now.Add(2 * retention)
		}
		l.prune(now)
		k := key{Rule: "disk-full"}
		r := raisedAt(now, 1)
		e, _ := l.merge(entry{Key: k, Episode: l.nextEpisode(k, r), Raised: r})
		e.resolve(now)
		if ids[e.id] {
			t.Fatalf("episode %d repeats the ID %s", i, e.id)
		}
		if len(l.entries) > keptResolved+1 {
			t.Fatalf("after episode %d the log has %d entries, want at most %d", i, len(l.entries), keptResolved+1)
		}
		ids[e.id] = true
	}
}

// An alert flaps from its third occurrence on, also if the numbers of the episodes have gaps.
func TestFlapsWithSkippedEpisodes(t *testing.T) {
	l := newNotificationLog("c")
	now := time.Now()
	for i, episode := range []uint64{1, 3, 4} {
		e, _ := l.merge(entry{Key: key{Rule: ruleDown}, Episode: episode, Raised: raisedAt(now, 1)})
		if got, want := l.flaps(e, now), i == 2; got != want {
			t.Errorf("flaps at occurrence %d = %v, want %v", i+1, got, want)
		}
		if l.flaps(e, now.Add(time.Hour)) {
			t.Errorf("occurrence %d still flaps after an hour", i+1)
		}
	}
}

func TestEveryProblemHasARule(t *testing.T) {
	self := gateway.ID{1}
	found := faultsOf(catalogue, self, []api.Check{
		problem.Passed("cpu", "idle"),
		problem.Directory.New("one\n", ""),
		problem.Directory.New("two", ""),
		problem.NetworkUnreachable.About("a", "unreachable", ""),
		problem.NetworkUnreachable.About("b", "unreachable too", ""),
		problem.DeviceLockedOut.About("x", "locked out", ""),
		problem.DevicesDependent.New("its rule is off", ""),
		problem.GatewayDown.About("b", "events raise this alert", ""),
	})
	want := map[key]finding{
		{Rule: "directory", Gateway: self}:                       {text: "one; two"},
		{Rule: "network-unreachable", Gateway: self, Thing: "a"}: {text: "unreachable"},
		{Rule: "network-unreachable", Gateway: self, Thing: "b"}: {text: "unreachable too"},
		{Rule: "device-locked-out", Thing: "x"}:                  {text: "locked out"},
	}
	if !reflect.DeepEqual(found, want) {
		t.Errorf("faultsOf = %+v, want %+v", found, want)
	}
}

func TestDefaultRulesAreValid(t *testing.T) {
	for _, r := range catalogue {
		if err := checkCategory(r.Category); err != nil {
			t.Errorf("the category of the rule %s: %v", r.Name, err)
		}
		after, err := r.with(api.AlertRuleChange{})
		if err != nil {
			t.Errorf("an empty change of the rule %s: %v", r.Name, err)
		} else if after.Changed {
			t.Errorf("an empty change marks the rule %s as changed", r.Name)
		}
	}
}

func FuzzUpdate(f *testing.F) {
	e := entry{Key: key{Rule: ruleDown}, Raised: raisedAt(time.Now(), 1), Deliveries: map[string]delivery{history: {Messages: "a"}}}
	f.Add(encode(update{Entries: []cbor.RawMessage{encode(e)}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		u, _ := mesh.Decode[update](b)
		l := newNotificationLog("c")
		for _, in := range u.validEntries() {
			e, _ := l.merge(in)
			if e == nil {
				continue
			}
			if !e.valid() {
				t.Errorf("valid entries merge to the invalid entry %+v", e)
			}
			if size, limit := len(encode(e)), 32<<10-maxUpdate; size > limit {
				t.Errorf("a merged entry has %d bytes, want at most %d", size, limit)
			}
		}
	})
}

// A death raises no alert if another gateway has already raised and resolved an alert about the same run.
func TestDeathThatOthersHaveReported(t *testing.T) {
	dead := gateway.ID{2}
	m := &Manager{
		notificationLog: newNotificationLog("c"),
		deaths:          map[gateway.ID]death{dead: {run: 7}},
		settings:        &settings{rules: catalogue, members: map[gateway.ID]string{dead: "b"}},
	}
	e := entry{Key: key{Rule: ruleDown, Gateway: dead}, Episode: 1, Raised: raisedAt(time.Now(), 1), Resolved: 1}
	for _, run := range []uint64{5, 7} {
		e.Episode++
		e.Raised.Run = run
		m.merge(e)
		if _, raises := m.problems()[e.Key]; raises != (run != 7) {
			t.Errorf("after a resolved alert about run %d, the death of run 7 raises an alert: %v, want %v", run, raises, !raises)
		}
	}
}
