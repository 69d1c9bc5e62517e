package cluster

import (
	"context"
	"errors"
	"maps"
	"reflect"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// admittedAt checks who is a member according to some replicas.
func admittedAt(t *testing.T, want map[int]bool, at ...*Store) {
	t.Helper()
	for i, s := range at {
		for n, want := range want {
			if _, ok, err := s.Admitted(memberNode(n)); err != nil || ok != want {
				t.Errorf("at %d: %d admitted: %v, %v", i, n, ok, err)
			}
		}
	}
}

// holding returns the valid keys of a kind, and fails unless all replicas agree and there is one.
func holding(t *testing.T, kind KeyKind, all ...*Store) []SharedKey {
	t.Helper()
	keys := ring(t, all[0]).Of(kind)
	for _, s := range all[1:] {
		other := ring(t, s).Of(kind)
		if !slices.EqualFunc(keys, other, func(a, b SharedKey) bool { return a.ID == b.ID }) {
			t.Errorf("%s keys %v and %v", kind, keys, other)
		}
	}
	if len(keys) == 0 {
		t.Fatalf("no %s key", kind)
	}
	return keys
}

func has(keys []SharedKey, k SharedKey) bool {
	return slices.ContainsFunc(keys, func(o SharedKey) bool { return o.ID == k.ID })
}

// Keys created by an evicted gateway, or by one that did not know of the eviction, are not valid. Gossip keys of that
// sort are the last choice.
func TestKeysOfTheEvicted(t *testing.T) {
	c := newCrew(t, 4)
	c.keyed()
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	made := map[string][2]SharedKey{}
	both := func(name string, s *Store) {
		t.Helper()
		g, err := s.RotateKey(ctx, GossipKey, false)
		check(t, err)
		j, err := s.RotateKey(ctx, JoinKey, false)
		check(t, err)
		made[name] = [2]SharedKey{g, j}
	}
	both("known", e)
	converge(t, c.all...)
	both("unknown", e) // b gets the keys, a does not
	converge(t, b, e)
	both("unknowing", b) // newer than those that a creates
	both("unknowing again", b)
	check(t, a.EvictAndRotateKeys(ctx, memberNode(2), time.Time{}))
	converge(t, a, b, c.all[3])
	join := holding(t, JoinKey, a, b, c.all[3])
	gossip := holding(t, GossipKey, a, b, c.all[3])
	if len(join) != 1 || !join[0].Urgent || join[0].By != memberNode(0) || gossip[0].By != memberNode(0) {
		t.Errorf("keys %v and %v", join, gossip)
	}
	for name, k := range made {
		if has(gossip, k[0]) == (name == "unknown") || has(join, k[1]) {
			t.Errorf("%s: among %v or %v", name, gossip, join)
		}
		if ring(t, b).Former[k[1].ID] != JoinKey {
			t.Errorf("%s: never was a key", name)
		}
	}
	if made, err := a.ReplaceUnsafeKeys(ctx); err != nil || len(made) != 0 {
		t.Errorf("made %v, %v", made, err)
	}
	members := []gateway.ID{memberNode(0), memberNode(3)}
	next := NextRotationStep(ring(t, a), GossipKey, memberNode(0), members, func(gateway.ID) bool { return false })
	if next.Use != gossip[0].ID {
		t.Errorf("uses %v", next.Use)
	}
	check(t, a.RemoveKeys(ctx, ring(t, a).Undeleted...))
	if r := ring(t, a); len(r.Undeleted) != 0 {
		t.Errorf("secrets that stand: %v", r.Undeleted)
	}
}

// Both sides of a partition evict a gateway that has the other side's keys. When they meet, new keys are created.
func TestTwoEvictionsApart(t *testing.T) {
	c := newCrew(t, 4)
	c.keyed()
	ctx := context.Background()
	a, b := c.all[0], c.all[1]
	check(t, a.EvictAndRotateKeys(ctx, memberNode(2), time.Time{}))
	check(t, b.EvictAndRotateKeys(ctx, memberNode(3), time.Time{}))
	old := slices.Concat(ring(t, a).Keys, ring(t, b).Keys)
	converge(t, a, b)
	for _, kind := range KeyKinds {
		holding(t, kind, a, b)
	}
	if kinds := ring(t, a).UnsafeKinds(); len(kinds) != 2 {
		t.Errorf("uncovered: %v", kinds)
	}
	made, err := b.ReplaceUnsafeKeys(ctx)
	if err != nil || len(made) != 2 {
		t.Fatalf("made %v, %v", made, err)
	}
	converge(t, a, b)
	join := holding(t, JoinKey, a, b)
	if len(join) != 1 || has(old, join[0]) || !join[0].Urgent || !has(made, holding(t, GossipKey, a, b)[0]) {
		t.Errorf("keys %v", ring(t, a).Keys)
	}
	if made, err := a.ReplaceUnsafeKeys(ctx); err != nil || len(made) != 0 {
		t.Errorf("made again: %v, %v", made, err)
	}
}

// A key whose generation leaves no room for newer ones does not block rotation.
func TestGenerations(t *testing.T) {
	c := newCrew(t, 3)
	c.keyed()
	ctx := context.Background()
	a, e := c.all[0], c.all[2]
	_, err := a.RotateKey(ctx, JoinKey, false)
	check(t, err)
	converge(t, c.all...)
	for i, g := range []uint64{crdt.MaxCount - 1, maxGeneration + 1, maxGeneration, 2 * maxGenerationStep} {
		k := SharedKey{Kind: JoinKey, Secret: [32]byte{byte(i)}, Generation: g, By: memberNode(2)}
		k.ID = KeyIDOf(k.Kind, k.Secret)
		check(t, e.update(ctx, func(t *tx) error { return t.addKey(&k) }))
		converge(t, c.all...)
		if keys := holding(t, JoinKey, c.all...); has(keys, k) || keys[0].Generation != uint64(1+i) {
			t.Errorf("with generation %d: %v", g, keys)
		}
		made, err := a.RotateKey(ctx, JoinKey, false)
		check(t, err)
		converge(t, c.all...)
		if keys := holding(t, JoinKey, c.all...); keys[0].ID != made.ID {
			t.Errorf("after generation %d: %v", g, keys)
		}
	}
	for range 2 { // an ignored key counts if nothing else is left
		check(t, a.RemoveKeys(ctx, ring(t, a).Of(JoinKey)...))
	}
	if keys := ring(t, a).Of(JoinKey); len(keys) != 1 || keys[0].Generation != maxGeneration {
		t.Fatalf("what is left: %v", keys)
	}
	var limit *LimitError
	if _, err := a.RotateKey(ctx, JoinKey, false); !errors.As(err, &limit) {
		t.Errorf("beyond the last generation: %v", err)
	}
	check(t, a.EvictAndRotateKeys(ctx, memberNode(2), time.Time{}))
	if keys := ring(t, a).Of(JoinKey); len(keys) != 1 || keys[0].By != memberNode(0) {
		t.Errorf("after the eviction: %v", keys)
	}
}

// If all keys of a kind were removed, new ones are created.
func TestNoKeyIsLeft(t *testing.T) {
	c := newCrew(t, 2)
	c.keyed()
	ctx := context.Background()
	check(t, c.all[1].RemoveKeys(ctx, ring(t, c.all[1]).Keys...))
	converge(t, c.all...)
	made, err := c.all[0].ReplaceUnsafeKeys(ctx)
	if err != nil || len(made) != 2 {
		t.Errorf("made %v, %v", made, err)
	}
	if made, err = open(t, Config{Node: testNode(1), Now: c.clock.now}).ReplaceUnsafeKeys(ctx); err != nil || len(made) != 0 {
		t.Errorf("without a cluster: %v, %v", made, err)
	}
}

// An evicted gateway cannot evict in return, nor can gateways that it admitted, and it cannot undo an eviction.
func TestRevenge(t *testing.T) {
	c := newCrew(t, 5)
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, a.Evict(ctx, memberNode(4)))
	c.clock.move(time.Second)
	for _, n := range []int{0, 3, 4} {
		check(t, e.Evict(ctx, memberNode(n)))
	}
	// A field that belongs to one gateway is accepted only from that one.
	for _, by := range []gateway.ID{memberNode(0), memberNode(1)} {
		check(t, e.update(ctx, func(t *tx) error {
			return t.Put(admissionRef(memberNode(2)), fieldEvicted+by.String(), nil)
		}))
	}
	check(t, e.update(ctx, func(t *tx) error {
		return t.Write(admissionRef(memberNode(2)), cell{Field: fieldEvicted + memberNode(2).String(), Rank: 2})
	}))
	pull(t, storeState{b}, storeState{e})
	converge(t, a, b, c.all[3])
	three := []*Store{a, b, c.all[3]}
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false, 3: true, 4: false}, three...)
	for i, s := range three {
		v, err := s.Evictions()
		if err != nil || len(v) != 2 || v[0].By != memberNode(0) || v[1].By != memberNode(0) {
			t.Errorf("at %d: %+v, %v", i, v, err)
		}
		if gone, err := s.Departed(memberNode(3)); err != nil || gone {
			t.Errorf("at %d: departed %v, %v", i, gone, err)
		}
	}
}

// If two gateways evict each other, the one whose eviction has the earlier stamp stays, on all replicas. The other
// does not return when that one is evicted later.
func TestRevengeBySlowClock(t *testing.T) {
	c := newCrew(t, 3)
	ctx := context.Background()
	a, b := c.all[0], c.all[1]
	e := open(t, Config{Node: memberNode(7), Now: func() time.Time { return c.clock.now().Add(-30 * time.Second) }})
	check(t, a.Admit(ctx, memberAdmission(7)))
	c.clock.move(time.Minute)
	converge(t, e, a, b, c.all[2])
	check(t, a.Evict(ctx, memberNode(7)))
	c.clock.move(20 * time.Second)
	check(t, e.Evict(ctx, memberNode(0)))
	converge(t, b, e)
	three := []*Store{a, b, c.all[2]}
	converge(t, three...)
	admittedAt(t, map[int]bool{0: false, 1: true, 2: true, 7: true}, three...)
	check(t, b.Evict(ctx, memberNode(7)))
	converge(t, three...)
	admittedAt(t, map[int]bool{0: false, 1: true, 2: true, 7: false}, three...)
}

// A gateway that was admitted by an evicted one cannot evict, admit, or create keys and users, and cannot validate
// its own admission by evicting its sponsor or by leaving. All of it counts once a member admits the gateway.
func TestBroughtAlong(t *testing.T) {
	c := newCrew(t, 4)
	c.keyed()
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	var brought []*Store
	check(t, a.Evict(ctx, memberNode(2)))
	for _, i := range []int{7, 8} {
		check(t, e.Admit(ctx, memberAdmission(i)))
		x := open(t, Config{Node: memberNode(i), Now: c.clock.now})
		converge(t, e, x)
		brought = append(brought, x)
	}
	c.clock.move(time.Second)
	x, y := brought[0], brought[1]
	made, err := x.RotateKey(ctx, JoinKey, false)
	check(t, err)
	check(t, x.AddUser(ctx, "eve", RoleAdmin, "new"))
	check(t, x.Evict(ctx, memberNode(0)))
	check(t, x.Evict(ctx, memberNode(2)))
	check(t, y.Evict(ctx, memberNode(3)))
	check(t, y.Leave(ctx))
	converge(t, b, e, x, y)
	three := []*Store{a, b, c.all[3]}
	converge(t, three...)
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false, 3: true, 7: false, 8: false}, three...)
	for i, s := range three {
		if u, err := s.User("eve"); err != nil || !u.Suspended {
			t.Errorf("at %d: %+v, %v", i, u, err)
		}
		if r := ring(t, s); has(r.Keys, made) {
			t.Errorf("at %d: keys %v", i, r.Keys)
		}
		if v, err := s.Evictions(); err != nil || len(v) != 1 || v[0].By != memberNode(0) {
			t.Errorf("at %d: evictions %v, %v", i, v, err)
		}
		ws, err := s.WritesBy(memberNode(7), c.clock.now().Add(time.Hour))
		if err != nil || len(ws) < 4 || !ws[0].Suspect {
			t.Errorf("at %d: writings %v, %v", i, ws, err)
		}
	}
	check(t, b.Admit(ctx, memberAdmission(7)))
	converge(t, three...)
	admittedAt(t, map[int]bool{0: false, 1: true, 2: false, 3: true, 7: true}, three...)
}

// Two gateways that only admitted each other are not members.
func TestAdmittedByEachOther(t *testing.T) {
	c := newCrew(t, 3)
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, e.Admit(ctx, memberAdmission(7)))
	check(t, e.Admit(ctx, memberAdmission(8)))
	x, y := open(t, Config{Node: memberNode(7), Now: c.clock.now}), open(t, Config{Node: memberNode(8), Now: c.clock.now})
	converge(t, e, x, y)
	check(t, x.Admit(ctx, memberAdmission(8)))
	check(t, y.Admit(ctx, memberAdmission(7)))
	converge(t, b, e, x, y)
	converge(t, a, b)
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false, 7: false, 8: false}, a, b)
}

// A member cannot undo an eviction with a new generation of the admission, nor declare that others have left.
func TestLifeOfAnAdmission(t *testing.T) {
	c := newCrew(t, 4)
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	check(t, a.Evict(ctx, memberNode(2)))
	c.clock.move(time.Second)
	check(t, e.update(ctx, func(t *tx) error {
		for _, n := range []int{0, 1} {
			if err := t.Write(admissionRef(memberNode(n)), cell{Field: fieldLeft, Rank: 1}); err != nil {
				return err
			}
		}
		for _, n := range []int{2, 3} {
			if err := t.Write(admissionRef(memberNode(n)), cell{Generation: 2}); err != nil {
				return err
			}
		}
		return t.Put(admissionRef(memberNode(3)), fieldAdmission, nil)
	}))
	pull(t, storeState{b}, storeState{e})
	three := []*Store{a, b, c.all[3]}
	converge(t, three...)
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false, 3: true}, three...)
	for i, s := range three {
		if _, ok, err := s.Evicted(memberNode(2)); err != nil || !ok {
			t.Errorf("at %d: evicted %v, %v", i, ok, err)
		}
	}
}

// Evictions made by a gateway that was evicted later count.
func TestEvictionsBeforeOnesOwn(t *testing.T) {
	c := newCrew(t, 4)
	ctx := context.Background()
	a, b := c.all[0], c.all[1]
	check(t, b.Evict(ctx, memberNode(2)))
	converge(t, a, b)
	check(t, a.Evict(ctx, memberNode(1)))
	converge(t, a, c.all[3])
	admittedAt(t, map[int]bool{0: true, 1: false, 2: false, 3: true}, a, c.all[3])
}

// A gateway that admitted itself is a member only if it founded the cluster, or came back from a backup that had the
// evictions. A gateway that is not a member cannot admit others.
func TestAdmittedByItself(t *testing.T) {
	c := newCrew(t, 4)
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	join := func(i int, by *Store) *Store {
		x := open(t, Config{Node: memberNode(i), Now: c.clock.now})
		converge(t, by, x)
		return x
	}
	check(t, a.Evict(ctx, memberNode(2)))
	x := join(7, e)
	check(t, x.Admit(ctx, memberAdmission(7)))
	check(t, x.Admit(ctx, memberAdmission(8)))
	check(t, e.Admit(ctx, memberAdmission(9)))
	check(t, x.update(ctx, func(t *tx) error { return t.Put(admissionRef(memberNode(2)), fieldAdmission, nil) }))
	converge(t, b, e, x)
	converge(t, a, b, c.all[3])
	y := join(5, a)
	check(t, y.Admit(ctx, memberAdmission(5)))
	check(t, y.Admit(ctx, memberAdmission(6)))
	converge(t, a, b, c.all[3], y)
	all := []*Store{a, b, c.all[3], y}
	admittedAt(t, map[int]bool{0: true, 1: true, 3: true, 5: true, 6: true}, all...)
	admittedAt(t, map[int]bool{2: false, 7: false, 8: false, 9: false}, all...)
	if list, err := a.Suspended(); err != nil || len(list) != 3 {
		t.Errorf("suspended: %v, %v", list, err)
	}
	check(t, b.Admit(ctx, memberAdmission(7)))
	converge(t, all...)
	admittedAt(t, map[int]bool{7: true, 8: false, 9: false}, all...) // each needs its own admission
}

// A password, role or user that an evicted gateway wrote without the others' knowledge is ignored until a member sets
// a password.
func TestUsersOfTheEvicted(t *testing.T) {
	c := newCrew(t, 3)
	ctx := context.Background()
	a, b, e := c.all[0], c.all[1], c.all[2]
	for _, name := range []string{"anna", "bob", "carl"} {
		check(t, a.AddUser(ctx, name, RoleAdmin, "old"))
	}
	converge(t, c.all...)
	check(t, a.Evict(ctx, memberNode(2)))
	c.clock.move(time.Minute)
	check(t, e.SetPassword(ctx, "anna", "new"))
	check(t, e.AddUser(ctx, "eve", RoleAdmin, "new"))
	check(t, b.SetPassword(ctx, "bob", "newer")) // e receives it
	converge(t, b, e)
	converge(t, a, b)
	check(t, b.SetPassword(ctx, "carl", "newer"))
	converge(t, a, b)
	check(t, c.all[0].AddUser(ctx, "dora", RoleAdmin, "new"))
	states := func() map[string]string {
		users, err := a.Users()
		check(t, err)
		out := map[string]string{}
		for _, u := range users {
			out[u.Name] = map[bool]string{true: "unknown"}[u.Suspended] + map[bool]string{true: "stale"}[u.Stale]
			if one, err := a.User(u.Name); err != nil || !reflect.DeepEqual(one, u) {
				t.Errorf("%+v, %+v, %v", u, one, err)
			}
		}
		return out
	}
	want := map[string]string{"anna": "unknown", "bob": "stale", "carl": "", "dora": "", "eve": "unknown"}
	if got := states(); !maps.Equal(got, want) {
		t.Errorf("got %v", got)
	}
	c.clock.move(-time.Hour) // the result must not depend on the clock
	for name := range want {
		check(t, a.SetPassword(ctx, name, "newest"))
	}
	want = map[string]string{"anna": "", "bob": "", "carl": "", "dora": "", "eve": ""}
	if got := states(); !maps.Equal(got, want) {
		t.Errorf("with new passwords: %v", got)
	}
}

// A reader of a commit gets the effects of the evictions in it, even before the committer has processed it.
func TestEffectsOfTheStateRead(t *testing.T) {
	s, err := Open(Config{Node: memberNode(0), Log: quiet})
	check(t, err)
	read, told := make(chan struct{}), make(chan struct{})
	evicting := false
	hooks(s).InterceptCommits(func(o crdt.Overlay, done chan<- error) error {
		err := hooks(s).Overwrite(o)
		if evicting {
			close(read)
			<-told
			evicting = false
		}
		done <- err
		return nil
	})
	ran := make(chan error, 1)
	go func() { ran <- s.Run(context.Background()) }()
	for i := range 2 {
		check(t, s.Admit(t.Context(), memberAdmission(i)))
	}
	admittedAt(t, map[int]bool{0: true, 1: true}, s)
	done := make(chan error, 1)
	go func() {
		done <- s.update(t.Context(), func(t *tx) error {
			evicting = true // in the committer
			_, err := s.evict(t, memberNode(1), time.Time{})
			return err
		})
	}()
	<-read
	admittedAt(t, map[int]bool{0: true, 1: false}, s)
	if _, ok, err := s.Evicted(memberNode(1)); err != nil || !ok {
		t.Errorf("evicted: %v, %v", ok, err)
	}
	close(told)
	check(t, <-done)
	admittedAt(t, map[int]bool{0: true, 1: false}, s)
	check(t, s.Close())
	check(t, <-ran)
}

// A member whose eviction is ignored is still waited for, and not excluded.
func TestOnlyValidEvictionsFreeTombstones(t *testing.T) {
	c := newCrew(t, 3)
	a, b, e := c.all[0], c.all[1], c.all[2]
	check(t, b.Evict(t.Context(), memberNode(2)))
	c.clock.move(time.Second)
	check(t, e.Evict(t.Context(), memberNode(0)))
	pull(t, storeState{a}, storeState{e})
	converge(t, a, b)
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false}, a, b)
	add(t, b, "laptop", testKey(0))
	converge(t, a, b)
	c.remove(b, 0)
	check(t, b.AcknowledgeTombstones(t.Context(), DefaultMaxAbsence)) // a has not acknowledged it
	check(t, b.View(func(txn snapshot) error {
		absent, err1 := hooks(b).Excludes(txn, memberNode(1), memberNode(0))
		if absent {
			t.Error("called absent")
		}
		absent, err2 := hooks(b).Excludes(txn, memberNode(1), memberNode(2))
		if !absent {
			t.Error("the evicted one is waited for")
		}
		return errors.Join(err1, err2)
	}))
}

// Gateways that the founder admitted stay members when it has left and another gateway is evicted.
func TestEvictAfterFounderLeft(t *testing.T) {
	c := newCrew(t, 4)
	check(t, c.all[0].Leave(t.Context()))
	converge(t, c.all...)
	check(t, c.all[1].Evict(t.Context(), memberNode(3)))
	admittedAt(t, map[int]bool{0: false, 1: true, 2: true, 3: false}, c.all[1])
}

// Gateways that joined since the time that an eviction names are suspended until a member admits them again, also one
// whose admission the stolen gateway has backdated. The evicting gateway stays a member.
func TestEvictionSince(t *testing.T) {
	c := newCrew(t, 3)
	a, b, stolen := c.all[0], c.all[1], c.all[2]
	ctx := t.Context()
	admit := func(at *Store, i int, claimed time.Time) {
		admission := memberAdmission(i)
		admission.At = claimed
		check(t, at.Admit(ctx, admission))
	}
	c.clock.move(time.Hour)
	admit(stolen, 3, c.clock.now())
	check(t, a.SetDirectories(ctx, map[string]Directory{SettingLDAP: {Settings: []byte("ours")}}))
	converge(t, c.all...)
	c.clock.move(time.Hour)
	since := c.clock.now()
	c.clock.move(time.Hour)
	admit(b, 4, c.clock.now())
	admit(stolen, 5, wallStart)
	check(t, b.SetDirectories(ctx, map[string]Directory{SettingOIDC: {Settings: []byte("the thief's")}}))
	converge(t, c.all...)
	evicting := open(t, Config{Node: memberNode(6), Now: c.clock.now})
	admit(a, 6, c.clock.now())
	converge(t, a, evicting)

	check(t, a.EvictAndRotateKeys(ctx, memberNode(2), since))
	converge(t, a, b)
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false, 3: true, 4: false, 5: false, 6: false}, a, b)
	for setting, want := range map[string]bool{SettingLDAP: false, SettingOIDC: true} {
		if d, err := b.Directory(setting); err != nil || d.Suspended != want {
			t.Errorf("%s: %+v, %v", setting, d, err)
		}
	}
	admit(b, 4, c.clock.now())
	check(t, b.SetDirectories(ctx, map[string]Directory{SettingOIDC: {Settings: []byte("the thief's")}}))
	converge(t, a, b)
	admittedAt(t, map[int]bool{4: true, 5: false}, a, b)
	if d, err := a.Directory(SettingOIDC); err != nil || d.Suspended {
		t.Errorf("set again: %+v, %v", d, err)
	}

	check(t, evicting.EvictAndRotateKeys(ctx, memberNode(2), since))
	admittedAt(t, map[int]bool{0: false, 4: false, 5: false, 6: true}, evicting) // it is too young to tell
}

// A member that has not heard of an eviction accepts the stolen key. The gateway that joins there is suspended.
func TestJoinAtAnUnawareMember(t *testing.T) {
	c := newCrew(t, 3)
	a, b := c.all[0], c.all[1]
	check(t, a.Evict(t.Context(), memberNode(2)))
	check(t, b.Admit(t.Context(), memberAdmission(3)))
	c.clock.move(time.Minute)
	check(t, b.SetDirectories(t.Context(), map[string]Directory{SettingOIDC: {Settings: []byte("the thief's")}}))
	converge(t, a, b)
	admittedAt(t, map[int]bool{1: true, 3: false}, a, b)
	if d, err := a.Directory(SettingOIDC); err != nil || !d.Suspended {
		t.Errorf("a directory that was set there: %+v, %v", d, err)
	}
	check(t, b.Admit(t.Context(), memberAdmission(4)))
	converge(t, a, b)
	admittedAt(t, map[int]bool{3: false, 4: true}, a, b)
}

// What a suspended gateway has written stays ignored when that gateway is evicted, too.
func TestEvictSuspendedGateway(t *testing.T) {
	c := newCrew(t, 2)
	a, ctx := c.all[0], t.Context()
	c.clock.move(time.Hour)
	thief := open(t, Config{Node: memberNode(2), Now: c.clock.now})
	check(t, a.Admit(ctx, memberAdmission(2)))
	check(t, thief.SetDirectories(ctx, map[string]Directory{AlertPrefix + "receiver": {Settings: []byte("the thief's")}}))
	converge(t, a, thief)
	check(t, a.EvictAndRotateKeys(ctx, memberNode(1), wallStart.Add(time.Minute)))
	check(t, a.Evict(ctx, memberNode(2)))
	if d, err := a.Directory(AlertPrefix + "receiver"); err != nil || !d.Suspended {
		t.Errorf("%+v, %v", d, err)
	}
}

// An eviction begins to count when its writer is admitted again. The keys that its target has got meanwhile are unsafe then.
func TestEvictionThatCountsLater(t *testing.T) {
	c := newCrew(t, 3)
	a, ctx := c.all[0], t.Context()
	c.clock.move(time.Hour)
	late := open(t, Config{Node: memberNode(3), Now: c.clock.now})
	check(t, a.Admit(ctx, memberAdmission(3)))
	converge(t, a, late)
	check(t, a.EvictAndRotateKeys(ctx, memberNode(1), wallStart.Add(time.Minute)))
	c.clock.move(time.Second)
	check(t, late.Evict(ctx, memberNode(2)))
	converge(t, a, late)
	admittedAt(t, map[int]bool{2: true, 3: false}, a)
	addGrant(t, a, GrantAPIToken, "seen-by-2")
	check(t, a.Admit(ctx, memberAdmission(3)))
	admittedAt(t, map[int]bool{2: false, 3: true}, a)
	if valid := validGrants(t, a); valid != "" {
		t.Errorf("still valid: %s", valid)
	}
}
