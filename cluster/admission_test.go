package cluster

import (
	"errors"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

// A gateway that left is not a member on any replica, is not admitted again, and is not waited for.
func TestLeave(t *testing.T) {
	ctx := t.Context()
	if err := openReplica(t, 0).Leave(ctx); !errors.Is(err, model.ErrNotFound) {
		t.Errorf("left without having been admitted: %v", err)
	}
	c := newCrew(t, 3)
	a, b, gone := c.all[0], c.all[1], c.all[2]
	add(t, a, "laptop", testKey(0))
	c.equal()
	c.remove(b, 0)
	c.round(a, b)
	c.round(a, b)
	c.want("it is a member", 1, 1, 0)
	check(t, gone.Leave(ctx))
	check(t, gone.Leave(ctx)) // once more
	converge(t, a, gone)      // the only write is its departure
	c.round(a, b)
	c.round(a, b)
	for _, s := range []*Store{a, b} {
		all := s.Admissions()
		left := s.Departed(gone.node)
		if len(all) != 2 || !left {
			t.Errorf("%v, %v", all, left)
		}
	}
	again := memberAdmission(2)
	again.At = wallStart.Add(time.Hour)
	check(t, a.Admit(ctx, again))
	if _, ok := a.Admitted(gone.node); ok {
		t.Errorf("admitted again")
	}
	c.round(a, b)
	c.round(a, b)
	c.want("it is none", 0, 0, 0)
	if a.Departed(a.node) {
		t.Errorf("the other has left, too")
	}
}
