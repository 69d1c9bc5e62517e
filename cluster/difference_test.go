package cluster

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

func TestDifferences(t *testing.T) {
	c, ctx := newCrew(t, 2), by("anna")
	a, b := c.all[0], c.all[1]
	inTurn(adding("gone", 0), adding("blocked", 1), adding("noted", 2), adding("same", 3))(t, a)
	converge(t, a, b)
	for _, change := range []func() error{
		func() error { return a.RemoveDevices(ctx, []Key{testKey(0)}) },
		func() error { return a.EnableDevice(ctx, testKey(1), false) },
		func() error {
			return a.ChangeDevices(ctx, []Key{testKey(2)}, DeviceChange{Details: map[string]string{DetailNote: "n", DetailKeepalive: "9"}})
		},
		func() error { _, err := a.AddDevice(ctx, "new", testKey(4)); return err },
	} {
		c.clock.move(time.Second)
		check(t, change())
	}
	var got []string
	for _, d := range must(a.Differences(b.Digest())) {
		got = append(got, fmt.Sprint(d.Kind, " ", d.Name, " ", d.Change, " ", d.Fields, " ", d.Revokes, d.By == a.node))
	}
	want := []string{
		"device blocked changed [enabled] true true", "device gone removed [] true true",
		"device new added [] false true", "device noted changed [keepalive note] false true",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	if all := must(b.Differences(a.Digest())); all != nil {
		t.Errorf("a lacks %+v", all)
	}
}
