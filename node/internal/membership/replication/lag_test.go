package replication

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

func TestAlerts(t *testing.T) {
	var a alertLog
	now := time.Unix(1000, 0)
	one, two := gateway.ID{1}, gateway.ID{2}
	if _, changed := a.set(alertLag, one, false, "x", now); changed {
		t.Error("an alert that was not active is resolved")
	}
	if _, changed := a.set(alertLag, one, true, "x", now); !changed {
		t.Error("the first alert changes nothing")
	}
	if _, changed := a.set(alertLag, one, true, "y", now); changed {
		t.Error("an active alert is raised again")
	}
	if _, changed := a.set(alertLag, two, true, "x", now); !changed || len(a.recent(now)) != 2 {
		t.Error("the alert of another peer changes nothing")
	}
	now = now.Add(time.Minute)
	if x, changed := a.set(alertLag, one, false, "", now); !changed || x.resolved != now || x.text != "y" {
		t.Errorf("resolved: %+v, %v", x, changed)
	}
	if _, changed := a.set(alertLag, one, true, "again", now); !changed || len(a.recent(now)) != 3 {
		t.Error("an alert cannot be raised after it was resolved")
	}
	if n := len(a.recent(now.Add(alertRetention + time.Second))); n != 2 {
		t.Errorf("%d kept after a day, want those that are active", n)
	}
	for i := range 2 * maxAlerts {
		peer := gateway.ID{3, byte(i), byte(i >> 8)}
		a.set(alertPush, peer, true, "", now)
		a.set(alertPush, peer, false, "", now)
	}
	if n := len(a.list); n > maxAlerts {
		t.Errorf("%d kept", n)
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
