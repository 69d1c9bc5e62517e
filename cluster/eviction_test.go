package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// keyed creates the first keys of a crew.
func (c *crew) keyed() {
	c.t.Helper()
	check(c.t, c.all[0].SetSettings(context.Background(), map[string][]byte{
		"gossip": slices.Repeat([]byte{1}, 32), "key": slices.Repeat([]byte{2}, 32),
	}))
	converge(c.t, c.all...)
}

func ring(t *testing.T, s *Store) *Keyring {
	t.Helper()
	r := s.Keyring()
	return &r
}

// A key is replaced step by step, even if two gateways rotate at once and two remove the old keys.
func TestRotateKeys(t *testing.T) {
	c := newCrew(t, 3)
	ctx := context.Background()
	if r := ring(t, c.all[0]); r.Rotated() || len(r.Keys) != 0 {
		t.Errorf("a ring before there are keys: %v", r)
	}
	c.keyed()
	if r := ring(t, c.all[1]); r.Rotated() || len(r.Of(GossipKey)) != 1 || r.Keys[0].Secret[0]+r.Keys[1].Secret[0] != 3 {
		t.Errorf("first keys: %v", r)
	}
	a, err := c.all[0].RotateKey(ctx, GossipKey, false)
	check(t, err)
	b, err := c.all[1].RotateKey(ctx, GossipKey, false, memberNode(2))
	check(t, err)
	check(t, c.all[0].ReportKeys(ctx, map[KeyKind]KeyStatus{GossipKey: {Accepts: []KeyID{a.ID, b.ID}, Uses: a.ID}}))
	converge(t, c.all...)
	for _, s := range c.all {
		r := ring(t, s)
		keys := r.Of(GossipKey)
		if len(keys) != 3 || keys[2].Generation != 0 || !keys[0].newer(&keys[1]) || keys[0].Generation != keys[1].Generation {
			t.Fatalf("keys after two rotations at once: %v", keys)
		}
		if got := keys[slices.IndexFunc(keys, func(k SharedKey) bool { return k.ID == b.ID })]; !slices.Equal(got.Skipped, []gateway.ID{memberNode(2)}) {
			t.Errorf("left behind: %v", got.Skipped)
		}
		if h := r.Status[memberNode(0)][GossipKey]; h.Uses != a.ID || len(h.Accepts) != 2 || !r.Rotated() {
			t.Errorf("held: %v", h)
		}
	}
	old := ring(t, c.all[0]).Of(GossipKey)[1:]
	check(t, c.all[0].RemoveKeys(ctx, old...))
	check(t, c.all[2].RemoveKeys(ctx, old...))
	converge(t, c.all...)
	for _, s := range c.all {
		r := ring(t, s)
		if keys := r.Of(GossipKey); len(keys) != 1 || len(r.Former) != 2 || r.Former[old[1].ID] != GossipKey {
			t.Errorf("keys after the removal: %v, former %v", keys, r.Former)
		}
		if v, _ := s.Setting("gossip"); len(v) != 0 {
			t.Errorf("the first key still stands: %x, %v", v, err)
		}
		if list, err := s.Conflicts(); err != nil || len(list) != 0 {
			t.Errorf("conflicts %v, %v", list, err)
		}
	}
	if _, err := c.all[0].RotateKey(ctx, GossipKey, false); err != nil {
		t.Error(err)
	}
	for range MaxKeys {
		_, err = c.all[0].RotateKey(ctx, GossipKey, false)
	}
	var limit *LimitError
	if !errors.As(err, &limit) {
		t.Errorf("more keys than %d: %v", MaxKeys, err)
	}
}

// An evicted gateway is not a member on any replica. Its earlier writes stay and are listed. A gateway that it admitted
// without the evicting one's knowledge is not a member until another one admits it.
func TestEvictAndRotateKeys(t *testing.T) {
	c := newCrew(t, 4)
	c.keyed()
	ctx := WithActor(context.Background(), Actor{Name: "root"})
	a, b, e := c.all[0], c.all[1], c.all[2]
	put(t, e, "known", 10)
	converge(t, c.all...)
	check(t, e.Admit(ctx, memberAdmission(8)))
	converge(t, a, e)
	check(t, e.Admit(ctx, memberAdmission(9))) // only b knows of it before the eviction
	put(t, e, "beyond", 11)
	converge(t, b, e)
	check(t, a.Evict(ctx, memberNode(2)))
	if err := a.Evict(ctx, memberNode(2)); !errors.Is(err, ErrEvicted) {
		t.Errorf("evicted twice: %v", err)
	}
	converge(t, a, b, c.all[3])
	for i, s := range []*Store{a, b, c.all[3]} {
		for n, want := range map[int]bool{0: true, 1: true, 2: false, 3: true, 8: true, 9: false} {
			if _, ok := s.Admitted(memberNode(n)); ok != want {
				t.Errorf("at %d: %d admitted: %v", i, n, ok)
			}
		}
		if as := s.Admissions(); len(as) != 4 {
			t.Errorf("at %d: %d admissions", i, len(as))
		}
		if list := s.Suspended(); len(list) != 0 {
			t.Errorf("at %d: suspended %v", i, list)
		}
		v := s.Evictions()
		if len(v) != 1 || v[0].Node != memberNode(2) || v[0].By != memberNode(0) || !v[0].At.Equal(wallStart) {
			t.Errorf("at %d: evictions %v", i, v)
		}
		r := ring(t, s)
		if join := r.Of(JoinKey); len(join) != 1 || !join[0].Urgent || len(r.Of(GossipKey)) != 2 {
			t.Errorf("at %d: keys %v", i, r.Keys)
		}
		if r, err := s.Review(v[0], wallStart.Add(-time.Hour)); err != nil || len(r.Written) != 2 || deviceStates(s) != "known" {
			t.Errorf("at %d: %+v, %v", i, r, err)
		}
		if err := s.Admit(ctx, memberAdmission(2)); !errors.Is(err, ErrEvicted) {
			t.Errorf("at %d: admitted again: %v", i, err)
		}
	}
	check(t, b.Admit(ctx, memberAdmission(9)))
	converge(t, a, b)
	if _, ok := a.Admitted(memberNode(9)); !ok {
		t.Errorf("admitted by another: %v", ok)
	}
	said := map[string]bool{}
	for r, err := range a.AuditRecords() {
		check(t, err)
		said[r.Action+" "+strings.Fields(r.Object)[0]] = true
	}
	if !said["evict gateway"] || !said["rotate cluster"] || !said["replace all"] {
		t.Errorf("audit: %v", said)
	}
}

func put(t *testing.T, s *Store, name string, i int) {
	t.Helper()
	_, err := s.AddDevice(context.Background(), name, testKey(i))
	check(t, err)
}

func FuzzKeyring(f *testing.F) {
	k, _ := encoder.Marshal(wireKey{Kind: "gossip", Secret: make([]byte, 32), Generation: 1, By: make([]byte, 16)})
	h, _ := encoder.Marshal([]wireKeyStatus{{"gossip", [][]byte{make([]byte, 16)}, make([]byte, 16)}})
	f.Add(k)
	f.Add(h)
	f.Fuzz(func(t *testing.T, b []byte) {
		e := &entity{Cells: []cell{{Field: fieldKeyStatus, Value: b}, {Field: fieldSecret, Value: b}}}
		k, gone, ok := decodeSharedKey(make([]byte, 16), e)
		if ok && (gone || k.ID != KeyIDOf(k.Kind, k.Secret)) {
			t.Errorf("read %v", k)
		}
		decodeKeyStatus(e)
	})
}

// Different secrets and kinds have different IDs.
func TestKeyIDs(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a := [32]byte(rapid.SliceOfN(rapid.Byte(), 32, 32).Draw(t, "secret"))
		if KeyIDOf(GossipKey, a) == KeyIDOf(JoinKey, a) {
			t.Error("one name for two kinds")
		}
	})
}

// A gateway that was started thousands of times can be evicted, and its earlier writes stay, even if it has stored
// cells of more incarnations than a vector can hold.
func TestEvictAfterManyStarts(t *testing.T) {
	for _, cells := range []uint64{0, 1} {
		c := newCrew(t, 3)
		a, e := c.all[0], c.all[2]
		check(t, e.Admit(t.Context(), memberAdmission(8)))
		check(t, e.Admit(t.Context(), memberAdmission(9)))
		pull(t, storeState{a}, storeState{e})
		check(t, a.update(t.Context(), func(t *tx) error {
			for i := range uint64(3000) {
				t.SetHead(crdt.NewReplicaID(memberNode(2), i), crdt.Head{Seq: 1, Cells: cells})
			}
			return nil
		}))
		check(t, a.Evict(t.Context(), memberNode(2)))
		admittedAt(t, map[int]bool{0: true, 1: true, 2: false, 8: true, 9: true}, a)
	}
}

// A gateway cannot prevent its eviction by filling its admission.
func TestEvictFilled(t *testing.T) {
	c := newCrew(t, 3)
	a, e := c.all[0], c.all[2]
	i := 0
	for _, size := range []int{60 << 10, 1 << 10, 1} {
		for err := error(nil); !errors.Is(err, ErrTooLarge); i++ {
			check(t, err)
			err = e.update(t.Context(), func(t *tx) error {
				return t.Put(admissionRef(memberNode(2)), fmt.Sprint("x", i), make([]byte, size))
			})
		}
	}
	converge(t, c.all...)
	check(t, a.Evict(t.Context(), memberNode(2)))
	converge(t, a, c.all[1])
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false}, a, c.all[1])
}

// A gateway cannot prevent its eviction, or the revocation of its tokens, by filling a token.
func TestEvictWithFilledToken(t *testing.T) {
	c := newCrew(t, 3)
	a, e := c.all[0], c.all[2]
	token := must(e.MintToken(t.Context(), "join", "", 1, time.Now().Add(time.Hour), secretHash))
	i := 0
	for _, size := range []int{60 << 10, 1 << 10, 1} {
		for err := error(nil); !errors.Is(err, ErrTooLarge); i++ {
			check(t, err)
			err = e.update(t.Context(), func(t *tx) error { return t.Put(tokenRef(token.ID), fmt.Sprint("x", i), make([]byte, size)) })
		}
	}
	converge(t, c.all...)
	check(t, a.Evict(t.Context(), memberNode(2)))
	check(t, a.RevokeTokensOf(t.Context(), memberNode(2)))
	converge(t, a, c.all[1])
	admittedAt(t, map[int]bool{0: true, 1: true, 2: false}, a, c.all[1])
	if !must(c.all[1].Token(token.ID)).Revoked {
		t.Error("the token is not revoked")
	}
}

// A gateway cannot create so many keys that deleting them needs too large a transaction.
func TestEvictWithManyKeys(t *testing.T) {
	c := newCrew(t, 3)
	c.keyed()
	a, e := c.all[0], c.all[2]
	for i := range 10 {
		check(t, e.update(t.Context(), func(t *tx) error {
			for j := range 250 {
				k := SharedKey{Kind: JoinKey, Secret: [32]byte{byte(i), byte(j)}, Generation: 1, By: memberNode(2)}
				k.ID = KeyIDOf(k.Kind, k.Secret)
				if err := t.addKey(&k); err != nil {
					return err
				}
			}
			return nil
		}))
	}
	converge(t, c.all...)
	check(t, a.Evict(t.Context(), memberNode(2)))
	r := ring(t, a)
	if join := r.Of(JoinKey); len(join) != 1 || join[0].By != memberNode(0) || len(r.Undeleted) != 0 {
		t.Errorf("%d keys, %d spent", len(join), len(r.Undeleted))
	}
}
