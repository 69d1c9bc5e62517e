package replication

import (
	"slices"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

func TestRepairedPushIsReportedForAWhile(t *testing.T) {
	ours, old, now := []byte("ours"), []byte("old"), time.Unix(1000, 0)
	isBehind := func(d []byte) bool { return string(d) == "old" }
	var l lag
	for _, step := range []struct {
		what     string
		after    time.Duration
		digest   []byte // nil: the peer is not linked
		failures uint64
		want     []FindingKind
	}{
		{"a few failures", 0, old, failureLimit - 1, nil},
		{"in sync after a few failures", time.Second, ours, failureLimit - 1, nil},
		{"many failures", time.Second, old, 2 * failureLimit, []FindingKind{Push}},
		{"the link breaks", time.Second, nil, 0, nil},
		{"a new link", time.Second, old, 0, nil},
		{"in sync", time.Second, ours, 0, []FindingKind{Repaired}},
		{"more failures", time.Second, old, failureLimit, []FindingKind{Push}},
		{"in sync again", time.Second, ours, failureLimit, []FindingKind{Repaired}},
		{"later", repairedNotice - 1, ours, failureLimit, []FindingKind{Repaired}},
		{"much later", 1, ours, failureLimit, nil},
	} {
		now = now.Add(step.after)
		l.update(mesh.Progress{Digest: step.digest, DigestAt: now, FailedDeltas: step.failures}, step.digest != nil, ours, isBehind, now)
		var got []FindingKind
		for _, f := range l.findings(gateway.ID{1}, now) {
			got = append(got, f.Kind)
		}
		if !slices.Equal(got, step.want) {
			t.Errorf("%s: %v, want %v", step.what, got, step.want)
		}
	}
}

func TestLag(t *testing.T) {
	ours, old := []byte("ours"), []byte("old")
	now := time.Unix(1000, 0)
	isBehind := func(d []byte) bool { return string(d) == "old" }
	var l lag
	l.update(mesh.Progress{}, false, ours, isBehind, now)
	if l.behindTooLong(now.Add(time.Hour)) || l.keepsFailing() {
		t.Error("one that was never seen is behind")
	}
	l.update(mesh.Progress{Digest: old, DigestAt: now, FailedDeltas: 1}, true, ours, isBehind, now)
	if l.behindTooLong(now.Add(lagLimit)) || !l.behindTooLong(now.Add(lagLimit+1)) {
		t.Error("not behind at the limit")
	}
	l.update(mesh.Progress{}, false, ours, isBehind, now.Add(time.Second))
	if !l.behindTooLong(now.Add(lagLimit + 1)) {
		t.Error("not behind once it is gone")
	}
	l.update(mesh.Progress{Digest: old, DigestAt: now, FailedDeltas: failureLimit}, true, ours, isBehind, now)
	if !l.keepsFailing() {
		t.Error("failures do not count")
	}
	l.update(mesh.Progress{Digest: ours, DigestAt: now, FailedDeltas: failureLimit}, true, ours, isBehind, now)
	l.update(mesh.Progress{Digest: old, DigestAt: now, FailedDeltas: failureLimit}, true, ours, isBehind, now)
	if l.keepsFailing() || l.behindTooLong(now.Add(lagLimit)) {
		t.Error("what was before it was in sync counts")
	}
}

// What a gateway had in memory only does not count once it is gone.
func TestLagOfUnsavedChanges(t *testing.T) {
	ours, now := []byte("ours"), time.Unix(1000, 0)
	isBehind := func(d []byte) bool { return string(d) != "ours" }
	var l lag
	l.update(mesh.Progress{Digest: []byte("old"), DigestAt: now}, true, ours, isBehind, now)
	if l.update(mesh.Progress{Digest: ours, DigestAt: now, Unsaved: true}, true, ours, isBehind, now); l.behind {
		t.Error("behind while it is linked")
	}
	if l.update(mesh.Progress{}, false, ours, isBehind, now); !l.behind {
		t.Error("not behind when it is gone")
	}
}
