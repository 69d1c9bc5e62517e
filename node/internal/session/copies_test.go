package session

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

func TestSessionCopies(t *testing.T) {
	k, x := cluster.Key{1}, newSessionCopies()
	first := successor{placement.Candidate{Node: gateway.ID{1}, Capacity: 1}, 7}
	second := successor{placement.Candidate{Node: gateway.ID{2}, Capacity: 1}, 8}
	now := time.Unix(1000, 0)
	due := func(want bool) {
		t.Helper()
		if got := x.takeDue(now, func(cluster.Key) bool { return true }); slices.Contains(got, k) != want {
			t.Errorf("due %v, want %v", got, want)
		}
	}
	due(false)
	x.scheduleCopy(k)
	x.scheduleCopy(k)
	due(true)
	due(false) // it is being made
	now = now.Add(transferTimeout)
	due(true) // not answered
	x.copyAnswered(k, first, false)
	now = now.Add(2 * transferTimeout)
	due(true) // refused
	x.scheduleCopy(k)
	x.copyAnswered(k, first, true)
	due(true) // new keys while the old ones were on their way
	x.copyAnswered(k, first, true)
	now = now.Add(time.Hour)
	x.ensureCopy(k, first)
	due(false)
	x.ensureCopy(k, successor{first.Candidate, 9})
	due(true) // its successor was restarted
	x.copyAnswered(k, first, true)
	x.ensureCopy(k, second)
	due(true)
	x.copyAnswered(k, second, true)
	x.ensureCopy(k, successor{})
	due(false) // nobody is there

	x.scheduleCopy(k)
	for range copyTries {
		now = now.Add(time.Hour)
		due(true)
	}
	now = now.Add(time.Hour)
	due(false) // given up
	x.forget(k)
}

// TestCopyOutlastsTheLackOfSuccessors has a device rekey while its old keys are being copied, and the successor pause.
func TestCopyOutlastsTheLackOfSuccessors(t *testing.T) {
	c, k, now := newSessionCopies(), cluster.Key{1}, time.Now()
	all := func(cluster.Key) bool { return true }
	var to successor
	to.Node[0] = 1
	c.scheduleCopy(k)
	c.takeDue(now, all)
	c.beginCall(to.Node)
	c.scheduleCopy(k)
	c.dropDue(now)
	c.copyAnswered(k, to, true)
	c.endCall(to.Node)
	if c.dropDue(now); len(c.due) != 0 {
		t.Error("a copy waits for nobody")
	}
	if c.ensureCopy(k, to); len(c.takeDue(now, all)) != 1 {
		t.Error("the new keys are not copied")
	}
}
