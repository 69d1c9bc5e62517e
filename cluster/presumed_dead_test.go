package cluster

import (
	"errors"
	"fmt"
	"testing"

	"gatemesh/cluster/model"
)

func TestPresumedDead(t *testing.T) {
	ctx := t.Context()
	c := newCrew(t, 3)
	a, b, absent := c.all[0], c.all[1], c.all[2]
	if err := a.SetPresumedDead(ctx, memberNode(9), true); !errors.Is(err, model.ErrNotFound) {
		t.Errorf("a stranger: %v", err)
	}
	check(t, a.SetPresumedDead(ctx, absent.node, true))
	first, _ := a.Admitted(absent.node)
	before := a.Mark()
	check(t, a.SetPresumedDead(ctx, absent.node, true))
	if a.Mark() != before {
		t.Error("a second mark was written, which postpones the removal")
	}
	converge(t, a, b)
	if got, member := b.Admitted(absent.node); !member || got.PresumedDead.IsZero() || !got.PresumedDead.Equal(first.PresumedDead) {
		t.Errorf("member: %v, marked at %v, want %v", member, got.PresumedDead, first.PresumedDead)
	}
	converge(t, c.all...)
	check(t, absent.SetPresumedDead(ctx, absent.node, false))
	converge(t, c.all...)
	if a.PresumedDead(absent.node) {
		t.Error("the mark stays")
	}
}

func TestAmbiguousGatewayListsFewIDs(t *testing.T) {
	var all []model.Gateway
	for i := range 100 {
		all = append(all, model.Gateway{Node: [16]byte{byte(i)}, Name: "pool"})
	}
	_, err := MatchGateway(all, "pool")
	if e, ok := errors.AsType[*AmbiguousError](err); !ok || len(e.IDs) != maxAmbiguous {
		t.Errorf("got %.200s", fmt.Sprint(err))
	}
}
