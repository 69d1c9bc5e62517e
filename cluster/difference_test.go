package cluster

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

func TestDifferences(t *testing.T) {
	c, ctx := newCrew(t, 2), by("anna")
	a, b := c.all[0], c.all[1]
	inTurn(adding("gone", 0), adding("blocked", 1), adding("noted", 2), adding("same", 3))(t, a)
	converge(t, a, b)
	for _, change := range []func() error{
		func() error { return a.RemoveDevices(ctx, []model.Key{testKey(0)}) },
		func() error { return a.EnableDevice(ctx, testKey(1), false) },
		func() error {
			return a.ChangeDevices(ctx, []model.Key{testKey(2)}, DeviceChange{Details: map[string]string{model.DetailNote: "n", model.DetailKeepalive: "9"}})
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
		"device blocked changed [disabled] true true", "device gone removed [] true true",
		"device new added [] false true", "device noted changed [keepalive note] false true",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	if all := must(b.Differences(a.Digest())); all != nil {
		t.Errorf("a lacks %+v", all)
	}
}

// Cells are replicated unchecked, and the result is printed on terminals.
func TestDifferencesArePrintable(t *testing.T) {
	s, key := openReplica(t, 0), testKey(0)
	before := s.Digest()
	check(t, s.submit(t.Context(), func(t *tx) error { return t.Create(deviceRef(key)) }))
	created := s.Digest()
	check(t, s.submit(t.Context(), func(t *tx) error { return t.Put(deviceRef(key), "two\nlines", nil) }))
	for _, digest := range [][]byte{before, created} {
		if all := must(s.Differences(digest)); len(all) != 1 || !all[0].Valid() {
			t.Errorf("got %+v", all)
		}
	}
	if (Difference{Name: "two\nlines"}).Valid() {
		t.Error("a name with a control character is valid")
	}
}
