package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/testenv"
)

// conflictsOf returns the conflicts as text, without their IDs.
func conflictsOf(t testing.TB, s *Store) (all []string) {
	t.Helper()
	cs, err := s.Conflicts()
	check(t, err)
	for _, c := range cs {
		all = append(all, fmt.Sprintf("%s %s %s %s: %s, not %s", c.Reason, c.Ref.Kind, c.Name, c.Field, c.Stands.Text, c.Other.Text))
	}
	return all
}

// sameConflicts fails unless all replicas list the same conflicts, and returns them.
func sameConflicts(t testing.TB, all ...*Store) []Conflict {
	t.Helper()
	want, err := all[0].Conflicts()
	check(t, err)
	for i, s := range all[1:] {
		got, err := s.Conflicts()
		check(t, err)
		if !reflect.DeepEqual(got, want) {
			t.Fatalf("replica %d lists %+v, replica 0 %+v", i+1, got, want)
		}
	}
	return want
}

// split returns three replicas that have a device "phone" and a setting.
func split(t testing.TB) (a, b, c *Store, key model.Key) {
	t.Helper()
	a, b, c, key = withPool(t, openReplica(t, 0), "10.0.0.0/24"), openReplica(t, 1), openReplica(t, 2), testKey(0)
	add(t, a, "phone", key)
	check(t, a.SetSettings(context.Background(), map[string][]byte{model.SettingJoinHosts: []byte("0")}))
	converge(t, a, b, c)
	return a, b, c, key
}

func TestConflicts(t *testing.T) {
	ctx := context.Background()
	psk := model.Key{1}
	for _, tt := range []struct {
		name string
		a, b func(s *Store, k model.Key) error
		want []string
	}{
		{
			"rename", func(s *Store, k model.Key) error { return s.RenameDevice(ctx, k, "left") },
			func(s *Store, k model.Key) error { return s.RenameDevice(ctx, k, "right") },
			[]string{"overwritten device right name: right, not left"},
		},
		{
			"the same on both sides", func(s *Store, k model.Key) error { return s.RenameDevice(ctx, k, "left") },
			func(s *Store, k model.Key) error { return s.RenameDevice(ctx, k, "left") },
			nil,
		},
		{
			"different fields", func(s *Store, k model.Key) error { return s.RenameDevice(ctx, k, "left") },
			func(s *Store, k model.Key) error { return s.SetPresharedKey(ctx, k, psk) },
			nil,
		},
		{
			"a preshared key is not told", func(s *Store, k model.Key) error { return s.SetPresharedKey(ctx, k, model.Key{2}) },
			func(s *Store, k model.Key) error { return s.SetPresharedKey(ctx, k, psk) },
			[]string{"overwritten device phone psk: , not "},
		},
		{
			"edit and deletion", func(s *Store, k model.Key) error { return s.RenameDevice(ctx, k, "left") },
			func(s *Store, k model.Key) error { return s.RemoveDevice(ctx, k) },
			[]string{"deleted device left name: deleted, not left"},
		},
		{
			"disabling and deletion", func(s *Store, k model.Key) error { return s.EnableDevice(ctx, k, false) },
			func(s *Store, k model.Key) error { return s.RemoveDevice(ctx, k) },
			[]string{"deleted device  enabled: deleted, not false"},
		},
		{
			"disabling and a new key", func(s *Store, k model.Key) error { return s.EnableDevice(ctx, k, false) },
			func(s *Store, k model.Key) error { _, err := s.RekeyDevice(ctx, k, testKey(9)); return err },
			nil,
		},
		{
			"two deletions", func(s *Store, k model.Key) error { return s.RemoveDevice(ctx, k) },
			func(s *Store, k model.Key) error { return s.RemoveDevice(ctx, k) }, nil,
		},
		{
			"two disablings", func(s *Store, k model.Key) error { return s.EnableDevice(ctx, k, false) },
			func(s *Store, k model.Key) error { return s.EnableDevice(ctx, k, false) }, nil,
		},
		{
			"a setting", func(s *Store, _ model.Key) error {
				return s.SetSettings(ctx, map[string][]byte{model.SettingJoinHosts: []byte("a")})
			},
			func(s *Store, _ model.Key) error {
				return s.SetSettings(ctx, map[string][]byte{model.SettingJoinHosts: []byte("b")})
			},
			[]string{"overwritten setting  value: b, not a"},
		},
		{
			"one name for two devices",
			func(s *Store, _ model.Key) error { _, err := s.AddDevice(ctx, "new", testKey(1)); return err },
			func(s *Store, _ model.Key) error { _, err := s.AddDevice(ctx, "new", testKey(2)); return err },
			[]string{"same name device new name: , not "},
		},
		{
			"one key enrolled twice",
			func(s *Store, _ model.Key) error { _, err := s.AddDevice(ctx, "one", testKey(1)); return err },
			func(s *Store, _ model.Key) error { _, err := s.AddDevice(ctx, "two", testKey(1)); return err },
			[]string{"overwritten device two name: two, not one"},
		},
		{
			"more than one write on each side, and the last ones agree",
			func(s *Store, k model.Key) error {
				return errors.Join(s.RenameDevice(ctx, k, "l1"), s.RenameDevice(ctx, k, "both"))
			},
			func(s *Store, k model.Key) error {
				return errors.Join(s.RenameDevice(ctx, k, "r1"), s.RenameDevice(ctx, k, "both"))
			},
			nil,
		},
		{
			"more than one write on each side",
			func(s *Store, k model.Key) error {
				return errors.Join(s.RenameDevice(ctx, k, "l1"), s.RenameDevice(ctx, k, "l2"))
			},
			func(s *Store, k model.Key) error {
				return errors.Join(s.RenameDevice(ctx, k, "r1"), s.RenameDevice(ctx, k, "r2"))
			},
			[]string{"overwritten device r2 name: r2, not l2"},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			a, b, c, key := split(t)
			check(t, tt.a(a, key))
			check(t, tt.b(b, key))
			converge(t, a, b, c)
			sameConflicts(t, a, b, c)
			if got := conflictsOf(t, c); !reflect.DeepEqual(got, tt.want) {
				t.Errorf("got  %q\nwant %q", got, tt.want)
			}
			same(t, a, b, c)
			sound(t, a)
		})
	}
}

// TestConflictOfAChain: of two writes in a row, the last one's stamp is above that of the other side of a partition,
// though its writer had not seen that. The overwritten cell's stamp alone would not tell.
func TestConflictOfAChain(t *testing.T) {
	ctx := context.Background()
	a, b, c, key := split(t)
	check(t, a.RenameDevice(ctx, key, "left"))
	check(t, b.RenameDevice(ctx, key, "r1"))
	pull(t, storeState{c}, storeState{b})
	check(t, c.RenameDevice(ctx, key, "r2"))
	pull(t, storeState{a}, storeState{c}) // r1 never arrives here
	if got := conflictsOf(t, a); len(got) != 1 || !strings.HasSuffix(got[0], "r2, not left") {
		t.Errorf("got %q", got)
	}
	check(t, a.RenameDevice(ctx, key, "after")) // a later edit does not end the conflict
	converge(t, a, b, c)
	if got := sameConflicts(t, a, b, c); len(got) != 1 || got[0].Stands.Text != "after" || got[0].Other.Text != "left" {
		t.Errorf("got %+v", got)
	}
}

func TestResolveConflict(t *testing.T) {
	ctx := context.Background()
	for _, other := range []bool{false, true} {
		t.Run(fmt.Sprint("other ", other), func(t *testing.T) {
			a, b, c, key := split(t)
			check(t, a.RenameDevice(ctx, key, "left"))
			check(t, b.RenameDevice(ctx, key, "right"))
			check(t, a.EnableDevice(ctx, key, false))
			converge(t, a, b, c)
			id := sameConflicts(t, a, b, c)[0].ID
			if _, err := c.ResolveConflict(ctx, id[:5], other); !errors.Is(err, model.ErrNotFound) {
				t.Error(err)
			}
			_, err := c.ResolveConflict(ctx, id[:8], other)
			check(t, err)
			converge(t, a, b, c)
			if left := sameConflicts(t, a, b, c); len(left) > 0 {
				t.Errorf("still %+v", left)
			}
			d, err := a.Device(key)
			check(t, err)
			if want := map[bool]string{false: "right", true: "left"}[other]; d.Name != want || d.Enabled {
				t.Errorf("got %+v, want %s", d, want)
			}
			if _, err := a.ResolveConflict(ctx, id, other); !errors.Is(err, model.ErrNotFound) {
				t.Error(err)
			}
			same(t, a, b, c)
			sound(t, b)
		})
	}
	t.Run("otherwise on two sides", func(t *testing.T) {
		a, b, c, key := split(t)
		check(t, a.RenameDevice(ctx, key, "left"))
		check(t, b.RenameDevice(ctx, key, "right"))
		converge(t, a, b, c)
		id := sameConflicts(t, a, b, c)[0].ID
		_, err := a.ResolveConflict(ctx, id, true)
		check(t, err)
		_, err = b.ResolveConflict(ctx, id, false)
		check(t, err)
		converge(t, a, b, c)
		if got := sameConflicts(t, a, b, c); len(got) != 1 {
			t.Errorf("got %+v", got)
		}
	})
	t.Run("a taken name", func(t *testing.T) {
		a, b, _, key := split(t)
		check(t, a.RenameDevice(ctx, key, "left"))
		check(t, b.RenameDevice(ctx, key, "right"))
		converge(t, a, b)
		add(t, a, "left", testKey(5))
		var exists *ExistsError
		if _, err := a.ResolveConflict(ctx, sameConflicts(t, a)[0].ID, true); !errors.As(err, &exists) {
			t.Error(err)
		}
	})
	t.Run("no choice", func(t *testing.T) {
		a, b, _, key := split(t)
		add(t, a, "new", testKey(1))
		add(t, b, "new", testKey(2))
		check(t, a.RenameDevice(ctx, key, "left"))
		check(t, b.RemoveDevice(ctx, key))
		converge(t, a, b)
		for _, c := range sameConflicts(t, a, b) {
			_, err := a.ResolveConflict(ctx, c.ID, true)
			if !isInvalid(err, "the device was deleted") && !isInvalid(err, "neither side can be chosen") {
				t.Errorf("%s: %v", c.Reason, err)
			}
		}
		check(t, b.RenameDevice(ctx, testKey(2), "newer"))
		converge(t, a, b)
		if got := sameConflicts(t, a, b); len(got) != 1 || got[0].Reason != Deleted {
			t.Errorf("got %+v", got)
		}
	})
}

// TestReaddressed: a device that had to get another address is listed.
func TestReaddressed(t *testing.T) {
	a, b := withPool(t, openReplica(t, 0), "10.0.0.0/28"), openReplica(t, 1)
	converge(t, a, b)
	for i := range 6 {
		add(t, a, fmt.Sprint("a", i), testKey(i))
		add(t, b, fmt.Sprint("b", i), testKey(10+i))
	}
	converge(t, a, b)
	list := sameConflicts(t, a, b)
	if len(list) == 0 {
		t.Fatal("no address was contested; choose other keys")
	}
	for _, c := range list {
		k, err := model.ParseKey(c.Ref.ID)
		check(t, err)
		d, err := a.Device(k)
		check(t, err)
		if c.Reason != Readdressed || len(d.Addresses) == 0 || c.Stands.Text != d.Addresses[0].String() || c.Other.Text == c.Stands.Text {
			t.Errorf("got %+v of %+v", c, d)
		}
		_, err = a.ResolveConflict(context.Background(), c.ID, false)
		check(t, err)
	}
	converge(t, a, b)
	if left := sameConflicts(t, a, b); len(left) > 0 {
		t.Errorf("still %+v", left)
	}
	if cs, err := a.AddressConflicts(); err != nil || len(cs) > 0 {
		t.Error(cs, err)
	}
}

// TestConflictsAreBounded: all replicas drop the same oldest conflicts.
func TestConflictsAreBounded(t *testing.T) {
	ctx := context.Background()
	a, b := openReplica(t, 0), openReplica(t, 1)
	const extra = 30
	for i := 0; i < crdt.MaxConflicts+extra; i += 10 {
		left, right := map[string][]byte{}, map[string][]byte{}
		for j := range 10 {
			left[fmt.Sprint(i+j)], right[fmt.Sprint(i+j)] = []byte("a"), []byte("b")
		}
		check(t, a.SetSettings(ctx, left))
		check(t, b.SetSettings(ctx, right))
	}
	converge(t, a, b)
	list := sameConflicts(t, a, b)
	if len(list) != crdt.MaxConflicts {
		t.Fatalf("%d listed", len(list))
	}
	for _, c := range list {
		var i int
		if _, err := fmt.Sscan(c.Ref.ID, &i); err != nil || i < extra {
			t.Errorf("setting %s is listed, an old one", c.Ref.ID)
		}
	}
	same(t, a, b)
	sound(t, a)
}

// TestNoLossIsSilent renames devices at random on replicas that synchronize at random. Each lost name was either seen
// by a later writer or is listed as a conflict, never both.
func TestNoLossIsSilent(t *testing.T) {
	for seed := range testenv.Size(10, 60) {
		rnd := rand.New(rand.NewPCG(uint64(seed), 7))
		n := 2 + rnd.IntN(3)
		all := make([]*Store, n)
		knows := make([]map[string]bool, n) // values that a replica's value follows from, and itself
		for i := range all {
			all[i] = openReplica(t, i)
			knows[i] = map[string]bool{}
		}
		lost := map[string]bool{} // expected conflicts
		value := func(i int) string {
			v, _ := all[i].Setting(model.SettingJoinHosts)
			return string(v)
		}
		history := map[string]map[string]bool{} // for each value, those that its writer had seen
		meet := func(a, b string) {
			if a != "" && b != "" && a != b && !history[a][b] && !history[b][a] {
				lost[a], lost[b] = true, true // one of the two will be overwritten
			}
		}
		for step := range 30 {
			i, j := rnd.IntN(n), rnd.IntN(n)
			if i == j || rnd.IntN(2) == 0 {
				v := fmt.Sprint(step)
				history[v] = map[string]bool{}
				for o := range knows[i] {
					history[v][o] = true
				}
				check(t, all[i].SetSettings(t.Context(), map[string][]byte{model.SettingJoinHosts: []byte(v)}))
				knows[i][v] = true
				continue
			}
			was, other := value(i), value(j)
			pull(t, storeState{all[i]}, storeState{all[j]})
			meet(was, other)
			if is := value(i); is != was { // an unseen loss stays one
				knows[i] = map[string]bool{is: true}
				for o := range history[is] {
					knows[i][o] = true
				}
			}
		}
		for i := range all {
			for j := range all {
				meet(value(i), value(j))
			}
		}
		converge(t, all...)
		stands := value(0)
		delete(lost, stands)
		listed := map[string]bool{}
		for _, c := range sameConflicts(t, all...) {
			listed[c.Other.Text] = true
		}
		for v := range listed {
			if !lost[v] {
				t.Errorf("seed %d: %s is listed, and was seen: %v", seed, v, history)
			}
		}
		for v := range history {
			if v != stands && !listed[v] && !seenBySomebody(v, history) {
				t.Errorf("seed %d: %s was lost in silence", seed, v)
			}
		}
		same(t, all...)
	}
}

func seenBySomebody(v string, history map[string]map[string]bool) bool {
	for _, saw := range history {
		if saw[v] {
			return true
		}
	}
	return false
}

// TestSeenIsNoConflict: a deletion whose writer had seen an edit is no conflict where that edit is still current, nor
// is a later edit where an earlier one is.
func TestSeenIsNoConflict(t *testing.T) {
	ctx := context.Background()
	a, b, c, key := split(t)
	check(t, a.RenameDevice(ctx, key, "one"))
	pull(t, storeState{c}, storeState{a})
	pull(t, storeState{b}, storeState{a})
	check(t, b.RenameDevice(ctx, key, "two"))
	check(t, b.RenameDevice(ctx, key, "three"))
	pull(t, storeState{c}, storeState{b})
	check(t, b.SetPresharedKey(ctx, key, model.Key{1}))
	pull(t, storeState{a}, storeState{b})
	check(t, a.RemoveDevice(ctx, key))
	converge(t, a, b, c)
	if list := sameConflicts(t, a, b, c); len(list) > 0 {
		t.Errorf("got %+v", list)
	}
}

// FuzzLoss decodes random conflicts and tokens.
func FuzzLoss(f *testing.F) {
	s := openReplica(f, 0)
	check(f, s.SetSettings(f.Context(), map[string][]byte{model.SettingJoinHosts: []byte("a")}))
	var l crdt.PlacedCell
	check(f, s.update(f.Context(), func(t *tx) error {
		e, err := t.Entity(settingRef(model.SettingJoinHosts))
		l = crdt.PlacedCell{Ref: settingRef(model.SettingJoinHosts), Cell: e.Cells[0]}
		return errors.Join(err, t.ListConflict(l))
	}))
	mint(f, s, 1)
	for _, kind := range []string{crdt.KindConflict, kindToken} {
		check(f, s.Each(kind, func(_ []byte, e *entity) error {
			f.Add(e.Cells[1].Value)
			return nil
		}))
	}
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		e := &entity{Cells: []cell{{Generation: 1}, {Field: crdt.FieldLost, Generation: 1, Value: b}, {Field: fieldMint, Generation: 1, Value: b}}}
		if l, ok := crdt.DecodeConflict(e); ok {
			c, _ := conflictOf(&l, "00", &entity{})
			_ = c.Other.At.String()
		}
		if w, ok := decodeToken(e); ok {
			_ = tokenOf(TokenID{}, &w, e)
		}
	})
}
