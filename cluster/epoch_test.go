package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/epoch"
)

// meet lets two replicas exchange all that they will take from each other.
func meet(t *testing.T, a, b *Store) {
	t.Helper()
	for range 4 {
		pull(t, storeState{a}, storeState{b})
		pull(t, storeState{b}, storeState{a})
	}
}

func deviceStates(s *Store) string {
	var all []string
	for _, d := range s.Devices() {
		all = append(all, d.Name+map[bool]string{false: "(off)"}[d.Enabled])
	}
	slices.Sort(all)
	return strings.Join(all, " ")
}

// A member that was away has taken the thief's writes, which have overwritten honest ones. It gets back the cluster's values and its
// own, and its own are listed for review.
func TestLateWritesOfTheEvicted(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, away, thief := c.all[0], c.all[1], c.all[2]
	for i, name := range []string{"deleted", "renamed", "stolen"} {
		add(t, thief, name, testKey(i))
	}
	converge(t, c.all...)
	check(t, a.Evict(ctx, thief.node))
	add(t, away, "own", testKey(3))
	check(t, away.EnableDevice(ctx, testKey(2), false))
	converge(t, away, thief)
	add(t, thief, "backdoor", testKey(4))
	check(t, errors.Join(thief.RemoveDevice(ctx, testKey(0)), thief.RenameDevice(ctx, testKey(1), "other"),
		thief.EnableDevice(ctx, testKey(2), true), thief.RemoveDevice(ctx, testKey(3))))
	converge(t, away, thief)
	converge(t, a, away)
	same(t, a, away)
	if got := deviceStates(a); got != "deleted own renamed stolen(off)" {
		t.Error(got)
	}
	x, _ := a.Evicted(thief.node)
	r := must(a.Review(x, time.Time{}))
	if len(r.Written) != 3 || len(r.Late) != 2 || r.Late[0].By != away.node {
		t.Errorf("%+v", r)
	}
}

// A member that has missed an eviction may be in the thief's hands. Its removals and directories are reported, not kept.
func TestLateWritesThatNeedTheEpoch(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, away := c.all[0], c.all[1]
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, a.SetOpaqueSettings(ctx, map[string]OpaqueSetting{model.SettingLDAP: {Settings: []byte("ours")}}))
	c.clock.move(time.Minute)
	check(t, away.RemoveGateway(ctx, a.node))
	check(t, away.SetOpaqueSettings(ctx, map[string]OpaqueSetting{model.SettingLDAP: {Settings: []byte("the thief's")}}))
	check(t, away.Learn(a.node, a.Epochs().Chain.Encode()))
	admittedAt(t, map[int]bool{0: true, 2: false}, away)
	converge(t, a, away)
	admittedAt(t, map[int]bool{0: true, 1: true}, a, away)
	d, conflicts := a.OpaqueSetting(model.SettingLDAP), must(a.Conflicts())
	if string(d.Settings) != "ours" || len(conflicts) != 2 {
		t.Errorf("%q, conflicts %+v", d.Settings, conflicts)
	}
}

// Between hearing of an eviction and getting its data, a gateway accepts no old credential, makes no new one, admits nobody and issues no eviction. If the
// data never comes, it can renew the keys, and then supplies the base itself.
func TestAwaitingAnEpoch(t *testing.T) {
	c, ctx := newCrew(t, 4), t.Context()
	c.keyed()
	a, b, d := c.all[0], c.all[1], c.all[3]
	addGrant(t, a, GrantAPIToken, "old")
	converge(t, c.all...)
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, b.Learn(a.node, a.Epochs().Chain.Encode()))
	_, rotate := b.RotateKey(ctx, JoinKey, false)
	_, authority := b.AuthorityKey(ctx)
	for _, err := range []error{
		b.Admit(ctx, memberAdmission(7)), b.Evict(ctx, a.node), rotate, authority,
		b.AddUser(ctx, "anna", model.RoleAdmin, "v"), b.AddGrant(ctx, Grant{Kind: GrantAPIToken, ID: GrantIDOf("new"), Name: "new"}),
		b.SetOpaqueSettings(ctx, map[string]OpaqueSetting{model.SettingLDAP: {Settings: []byte("ours")}}),
	} {
		if !errors.Is(err, ErrAwaitingEpoch) {
			t.Error(err)
		}
	}
	if valid, keys := validGrants(t, b), ring(t, b).ClusterKeys(); valid != "" || len(keys) > 0 {
		t.Errorf("still valid: %q, and %d cluster keys", valid, len(keys))
	}
	add(t, d, "meanwhile", testKey(0))
	converge(t, b, d) // revocations still spread among those that wait
	check(t, b.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, b, d)
	if st := d.Epochs(); len(st.Awaited) > 0 || deviceStates(b) != "meanwhile" || !ring(t, d).HasSafeKey(JoinKey) {
		t.Errorf("awaited: %v, devices: %s", st.Awaited, deviceStates(b))
	}
}

// drafted returns the proposal for a request, and sets the request's nonce.
func drafted(t *testing.T, s *Store, r *EpochRequest) epoch.Proposal {
	t.Helper()
	proposal, nonce, err := s.DraftEpoch(*r)
	check(t, err)
	r.Nonce = nonce
	return proposal
}

// With an offline key, a change without its signature is refused and writes nothing.
func TestOfflineKeyIsNeeded(t *testing.T) {
	all, ctx := wireGuardCrew(t, 3), t.Context()
	a := all[1]
	check(t, goOffline(all[0]))
	converge(t, all...)
	before := contents(t, a)
	mine := []epoch.Key{epoch.KeyOf(testSigner(9))}
	for _, r := range []EpochRequest{{Evict: memberNode(2)}, {Renew: true}, {WireGuard: true}, {Offline: mine}} {
		if err := a.BeginEpoch(ctx, r); !errors.Is(err, ErrNeedsSignature) {
			t.Errorf("%+v without a signature: %v", r, err)
		}
		other := drafted(t, a, &EpochRequest{Evict: memberNode(0)})
		proposal := drafted(t, a, &r)
		r.Signatures = []epoch.Signature{proposal.Sign(testSigner(9)), other.Sign(offlineKey().SigningKey())}
		if err := a.BeginEpoch(ctx, r); !errors.Is(err, ErrWrongSignature) {
			t.Errorf("with another key, or the signature of another change: %v", err)
		}
	}
	if !reflect.DeepEqual(contents(t, a), before) || len(a.Epochs().Chain.All()) != 2 {
		t.Error("a refused change has written")
	}
	check(t, a.Admit(ctx, memberAdmission(7))) // a join needs no key
	check(t, issue(a, EpochRequest{Evict: memberNode(2)}))
	converge(t, all[0], a)
	admittedAt(t, map[int]bool{2: false, 7: true}, all[0])
	if keys := wireGuardKeys(t, all[0]); !slices.Equal(a.Epochs().Chain.WireGuardKeys(), []epoch.Key{epoch.Key(keys[0].Public)}) {
		t.Error("the chain does not announce the current WireGuard key")
	}
}

// One side takes the key offline while the other evicts with the old key. The eviction spreads once the offline key has signed after it.
func TestOfflineKeyDuringAPartition(t *testing.T) {
	c := newCrew(t, 3)
	a, b := c.all[0], c.all[1]
	check(t, goOffline(a))
	check(t, b.Evict(t.Context(), memberNode(2)))
	meet(t, a, b)
	if ignored := must(a.Ignored()); len(ignored) != 1 || issue(b, EpochRequest{Renew: true}) == nil {
		t.Fatalf("ignored: %v", ignored)
	}
	check(t, goOffline(b))
	converge(t, a, b)
	admittedAt(t, map[int]bool{2: false}, a)
	if ignored := must(a.Ignored()); len(ignored) != 0 {
		t.Errorf("still ignored: %v", ignored)
	}
}

// Replacing all keys ends the use of a backup: the authority's key is new, and the backup's cells are refused.
func TestRenewalEndsABackup(t *testing.T) {
	all, ctx := wireGuardCrew(t, 2), t.Context()
	a := all[0]
	authority, backup := authorityOf(t, a), backupOf(t, a)
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	for _, k := range append(ring(t, a).Keys, authorityOf(t, a)) {
		if k.Safe == bytes.Contains(backup, k.Secret[:]) {
			t.Errorf("%s key: safe is %v", k.Kind, k.Safe)
		}
	}
	if _, err := a.Restore(ctx, bytes.NewReader(backup)); !errors.Is(err, ErrOtherEpoch) || authorityOf(t, a).ID == authority.ID {
		t.Errorf("restore: %v", err)
	}
	thief := open(t, Config{Node: memberNode(7)})
	must(thief.Restore(ctx, bytes.NewReader(backup)))
	check(t, thief.Admit(ctx, memberAdmission(7)))
	check(t, thief.Evict(ctx, a.node))
	pull(t, storeState{a}, storeState{thief})
	admittedAt(t, map[int]bool{0: true, 1: true, 7: false}, a)
}

// An eviction with a time undoes the additions to groups that arrived since, even backdated ones, and even after a crash.
func TestEvictionSinceUndoesGroups(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, b := c.all[0], c.all[1]
	thief := open(t, Config{Node: memberNode(2), Now: func() time.Time { return wallStart }})
	check(t, a.AddUser(ctx, "anna", model.RoleAdmin, "v", "staff"))
	converge(t, a, b, thief)
	c.clock.move(time.Hour)
	since := c.clock.now()
	for i := range undoBatch/model.MaxGroups + 1 {
		var groups []string
		for j := range model.MaxGroups {
			groups = append(groups, fmt.Sprint("g", j))
		}
		check(t, b.AddUser(ctx, fmt.Sprint("eve", i), model.RoleAdmin, "v", groups...))
	}
	check(t, thief.ChangeUser(ctx, "anna", UserChange{GroupChange: GroupChange{Join: []string{"ops"}}}))
	pull(t, storeState{a}, storeState{thief})
	converge(t, a, b)
	check(t, a.update(ctx, func(t *tx) error { return second(a.beginEpoch(t, &EpochRequest{Evict: thief.node, Since: since})) }))
	check(t, a.ChangeUser(ctx, "anna", UserChange{GroupChange: GroupChange{Join: []string{"later"}}}))
	check(t, a.FinishEpoch(ctx, nil))
	converge(t, a, b)
	wantPeople(t, b, "anna[later staff] eve0[] eve1[]")
	x, _ := b.Evicted(thief.node)
	if undone := must(b.Review(x, since)).Groups; len(undone) != 1+2*model.MaxGroups || undone[0] != "anna ops" {
		t.Errorf("undone: %v", undone)
	}
}

// The vector of a renewal omits early runs if there are many. A member still gets the whole vector with the base, and a group that
// an omitted run has granted is still undone.
func TestEvictionAfterManyRuns(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, b, stolen := c.all[0], c.all[1], c.all[2]
	c.clock.move(time.Hour)
	check(t, b.AddUser(ctx, "eve", model.RoleAdmin, "v", "ops"))
	check(t, b.submit(ctx, func(t *tx) (err error) {
		for i := range uint64(crdt.MaxReplicas) {
			run := crdt.NewReplicaID(b.node, b.Replica().Incarnation()+1+i)
			written := cell{Field: fieldValue, Seq: 1, Stamp: crdt.Stamp{Time: 1, Replica: run}}.Encoded()
			err = errors.Join(err, hooks(b).Forge(t.Tx, settingRef(fmt.Sprint(i)), written, 1))
		}
		return err
	}))
	pull(t, storeState{a}, storeState{b})
	check(t, a.BeginEpoch(ctx, EpochRequest{Evict: stolen.node, Since: c.clock.now()}))
	tell(t, b, a)
	pull(t, storeState{b}, storeState{a})
	wantPeople(t, b, "eve[]")
	if cells, _, err := a.Missing(b.Digest()); cells != 0 || err != nil {
		t.Errorf("the vector lacks %d cells of the base: %v", cells, err)
	}
}

func TestReviewIsComplete(t *testing.T) {
	c, ctx := newCrew(t, 2), t.Context()
	const n = 1100
	for some := range slices.Chunk(make([]int, n), 550) {
		values := map[string][]byte{}
		for range some {
			values[fmt.Sprint(c.clock.now().Unix(), "-", len(values))] = []byte{1}
		}
		check(t, c.all[1].SetSettings(ctx, values))
		c.clock.move(time.Second)
	}
	converge(t, c.all...)
	check(t, c.all[0].Evict(ctx, memberNode(1)))
	x, _ := c.all[0].Evicted(memberNode(1))
	if got := len(must(c.all[0].Review(x, time.Time{})).Written); got != n {
		t.Errorf("%d of %d entities", got, n)
	}
}

// Whichever commit of an eviction or of taking a base is the last before a crash, the gateway is in the old epoch, or in the new one. If it
// was entering, it passes nothing on, and enters with the next base.
func TestCrashDuringAnEpoch(t *testing.T) {
	w := newWorld(1)
	w.weather.gateways, w.weather.even, w.over = 3, true, true
	check(t, w.run(func() {
		a, b, thief := w.all[0], w.all[1], w.all[2]
		w.watch()
		w.check(a.store.SetSettings(t.Context(), map[string][]byte{"gossip": slices.Repeat([]byte{1}, 32), "key": slices.Repeat([]byte{2}, 32)}))
		w.pull(b, a)
		for i := range 100 { // more than one transaction of the base
			w.check(thief.store.SetSettings(t.Context(), map[string][]byte{fmt.Sprint("s", i): loot}))
		}
		w.pull(b, thief)
		atEachCommit(a, func() { w.check(a.store.Evict(t.Context(), thief.node)) }, func() {
			if r := ring(t, a.store); a.refuses(thief) != r.Rotated() || len(r.UnsafeKinds()) > 0 {
				t.Errorf("evicted: %v, keys: %v", a.refuses(thief), r.Keys)
			}
		})
		enter := func() { w.pull(b, a); w.pull(b, a) }
		atEachCommit(b, enter, func() {
			if _, _, err := b.store.DraftEpoch(EpochRequest{Renew: true}); err == nil && hasDropped(b, "s0", "s99") {
				t.Error("a gateway with half of its cells may supply a base")
			}
			w.pull(a, b)
			enter()
			for _, g := range []*testGateway{a, b} {
				if _, found := g.store.Setting("s99"); found || !ring(t, g.store).HasSafeKey(JoinKey) || !g.refuses(thief) {
					t.Errorf("gateway %d has the thief's setting: %v", g.i, found)
				}
			}
		})
	}))
}

// hasDropped reports whether a gateway has lost one setting, and still has another.
func hasDropped(g *testGateway, gone, left string) bool {
	return len(g.entity(settingRef(gone)).Cells) == 0 && len(g.entity(settingRef(left)).Cells) > 0
}

// atEachCommit runs a change, and then restarts the gateway from the disk as it was at each commit of that change.
func atEachCommit(g *testGateway, change, verify func()) {
	before := versionOf(g.store)
	change()
	var disks []image
	for v := before; v <= versionOf(g.store); v++ {
		disks = append(disks, must(imageOf(g.store, v)))
	}
	for _, disk := range disks {
		g.replace(disk)
		g.start()
		verify()
	}
}

// A write that another replica has displaced is kept for DefaultMaxAbsence.
func TestDisplacedWritesExpire(t *testing.T) {
	c := newCrew(t, 2)
	a, b := c.all[0], c.all[1]
	for _, s := range c.all {
		check(t, s.SetSettings(t.Context(), map[string][]byte{"x": s.node[:]}))
		converge(t, a, b)
	}
	for _, want := range []bool{true, false} {
		c.round(a, b)
		kept := false
		for k := range must(imageOf(a, 1<<64-1)) {
			kept = kept || k[0] == crdt.AtDisplaced
		}
		if kept != want {
			t.Errorf("kept: %v", kept)
		}
		c.clock.move(DefaultMaxAbsence + time.Hour)
	}
}
