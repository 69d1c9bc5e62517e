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
	k, now := key{Rule: "disk-full"}, time.Now()
	copies := []entry{
		{Key: k, Episode: 1, Raised: raisedAt(now, 2), Deliveries: map[string]delivery{"a": {Messages: "y"}}},
		{Key: k, Episode: 1, Raised: raisedAt(now, 1), Deliveries: map[string]delivery{"a": {"z", true}, "b": {Messages: "z"}}, Resolved: 5},
		{Key: k, Episode: 1, Raised: raisedAt(now.Add(time.Second), 0), Resolved: 7, Moot: true},
		{Key: k, Episode: 2, Raised: raisedAt(now, 3)},
	}
	want := entry{Key: k, Episode: 1, Raised: raisedAt(now, 1), Resolved: 7, Moot: true, Deliveries: map[string]delivery{"a": {"y z", false}, "b": {Messages: "z"}}}
	for range 50 {
		rand.Shuffle(len(copies), reflect.Swapper(copies))
		l := newNotificationLog("c")
		for i, e := range slices.Concat(copies, copies) {
			if _, changed := l.merge(e); changed && i >= len(copies) {
				t.Fatalf("%+v is news twice", e)
			}
		}
		if want.id = l.idOf(k, 1); !reflect.DeepEqual(*l.entries[want.id], want) || l.firing(k).Episode != 2 {
			t.Fatalf("%+v after %+v", l.entries[want.id], copies)
		}
	}
}

func TestNotificationLogIsBoundedAndRepeatsNoID(t *testing.T) {
	l, ids, now := newNotificationLog("c"), map[string]bool{}, time.Now()
	for i := range 600 {
		if now = now.Add(time.Minute); i%400 == 0 {
			now = now.Add(2 * retention)
		}
		l.prune(now)
		k, r := key{Rule: "disk-full"}, raisedAt(now, 1)
		e, _ := l.merge(entry{Key: k, Episode: l.nextEpisode(k, r), Raised: r})
		if e.resolve(now); ids[e.id] || len(l.entries) > keptResolved+1 {
			t.Fatalf("episode %d: ID %s, %d entries", i, e.id, len(l.entries))
		}
		ids[e.id] = true
	}
}

func TestFlapsWithSkippedEpisodes(t *testing.T) {
	l, now := newNotificationLog("c"), time.Now()
	for i, episode := range []uint64{1, 3, 4} {
		e, _ := l.merge(entry{Key: key{Rule: ruleDown}, Episode: episode, Raised: raisedAt(now, 1)})
		if got := l.flaps(e, now); got != (i == 2) {
			t.Errorf("occurrence %d flaps: %v", i+1, got)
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
		t.Errorf("%+v", found)
	}
	for _, r := range catalogue {
		if changed, err := r.with(api.AlertRuleChange{}); err != nil || changed.Changed || checkCategory(r.Category) != nil {
			t.Errorf("%+v: %v", r, err)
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
			if e, _ := l.merge(in); e != nil && (!e.valid() || len(encode(e)) > 32<<10-maxUpdate) {
				t.Errorf("%+v", e)
			}
		}
	})
}

func TestDeathThatOthersHaveReported(t *testing.T) {
	dead := gateway.ID{2}
	m := &Manager{
		notificationLog: newNotificationLog("c"), deaths: map[gateway.ID]death{dead: {run: 7}},
		settings: &settings{rules: catalogue, members: map[gateway.ID]string{dead: "b"}},
	}
	e := entry{Key: key{Rule: ruleDown, Gateway: dead}, Episode: 1, Raised: raisedAt(time.Now(), 1), Resolved: 1}
	for _, run := range []uint64{5, 7} {
		e.Episode, e.Raised.Run = e.Episode+1, run
		m.merge(e)
		if _, raises := m.problems()[e.Key]; raises != (run != 7) {
			t.Errorf("after a resolved alert about run %d, the death of run 7 raises one: %v", run, raises)
		}
	}
}
