package replication

import (
	"slices"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// The digests of this gateway, and of a peer that lacks some of its changes.
var (
	ours = []byte("ours")
	old  = []byte("old")
)

func isBehind(digest []byte) bool { return string(digest) == "old" }

func TestRepairedPushIsReportedForAWhile(t *testing.T) {
	now := time.Unix(1000, 0)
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
			t.Errorf("%s: findings = %v, want %v", step.what, got, step.want)
		}
	}
}

func TestLag(t *testing.T) {
	now := time.Unix(1000, 0)
	var l lag
	l.update(mesh.Progress{}, false, ours, isBehind, now)
	if l.behindTooLong(now.Add(time.Hour)) {
		t.Error("a peer that was never seen is reported as behind")
	}
	if l.keepsFailing() {
		t.Error("a peer that was never seen is reported as failing")
	}

	l.update(mesh.Progress{Digest: old, DigestAt: now, FailedDeltas: 1}, true, ours, isBehind, now)
	if l.behindTooLong(now.Add(lagLimit)) {
		t.Error("a peer is reported as behind before lagLimit has passed")
	}
	if !l.behindTooLong(now.Add(lagLimit + 1)) {
		t.Error("a peer is not reported as behind after lagLimit")
	}
	l.update(mesh.Progress{}, false, ours, isBehind, now.Add(time.Second))
	if !l.behindTooLong(now.Add(lagLimit + 1)) {
		t.Error("a peer is no longer reported as behind once its link is gone")
	}

	l.update(mesh.Progress{Digest: old, DigestAt: now, FailedDeltas: failureLimit}, true, ours, isBehind, now)
	if !l.keepsFailing() {
		t.Errorf("a peer is not reported as failing after %d failures", failureLimit)
	}

	// The peer catches up, and falls behind again.
	l.update(mesh.Progress{Digest: ours, DigestAt: now, FailedDeltas: failureLimit}, true, ours, isBehind, now)
	l.update(mesh.Progress{Digest: old, DigestAt: now, FailedDeltas: failureLimit}, true, ours, isBehind, now)
	if l.keepsFailing() {
		t.Error("failures from before the peer was in sync still count")
	}
	if l.behindTooLong(now.Add(lagLimit)) {
		t.Error("the lag from before the peer was in sync still counts")
	}
}

// A peer that has disconnected may have lost the changes that it had only in memory.
func TestLagOfUnsavedChanges(t *testing.T) {
	now := time.Unix(1000, 0)
	var l lag
	l.update(mesh.Progress{Digest: old, DigestAt: now}, true, ours, isBehind, now)
	l.update(mesh.Progress{Digest: ours, DigestAt: now, Unsaved: true}, true, ours, isBehind, now)
	if l.behind {
		t.Error("a linked peer that has our changes in memory is behind")
	}
	l.update(mesh.Progress{}, false, ours, isBehind, now)
	if !l.behind {
		t.Error("a disconnected peer that had our changes only in memory is not behind")
	}
}
