package cluster

import (
	"errors"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/epoch"
	"gatemesh/internal/testenv"
)

// tell gives a replica the chain of another, as a hello does.
func tell(t *testing.T, to, from *Store) {
	t.Helper()
	check(t, to.Learn(from.node, from.Epochs().Chain.Encode()))
}

// secondIdentity returns a replica with the data of the stolen gateway, and a key that the thief has made.
func (c *crew) secondIdentity(stolen *Store) *Store {
	s := open(c.t, Config{Node: memberNode(accomplice), Now: c.clock.now})
	check(c.t, stolen.Admit(c.t.Context(), memberAdmission(accomplice)))
	converge(c.t, stolen, s)
	return s
}

// The thief has a member that missed the eviction admit an accomplice and renew the keys. The accomplice presents that renewal.
func TestAwaitedRenewalAdmitsNoSuspendedGateway(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, away := c.all[0], c.all[1]
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, away.Admit(ctx, memberAdmission(accomplice)))
	check(t, away.BeginEpoch(ctx, EpochRequest{Renew: true}))
	tell(t, a, away)
	if member, stranger := a.IsProvisional(away.node), a.IsProvisional(memberNode(accomplice)); !member || stranger {
		t.Errorf("expects the member: %v, the accomplice: %v", member, stranger)
	}
}

// The thief evicts a member under a second identity. A member that has taken that epoch reports it, and does not pass it on.
func TestEpochOfASecondIdentity(t *testing.T) {
	c, ctx := newCrew(t, 4), t.Context()
	a, away := c.all[0], c.all[1]
	check(t, a.SetSettings(ctx, map[string][]byte{"wireguard": make([]byte, 32)}))
	c.keyed()
	check(t, a.Evict(ctx, memberNode(2)))
	thief := c.secondIdentity(c.all[2])
	check(t, thief.Evict(ctx, memberNode(3)))
	converge(t, away, thief)
	meet(t, a, away)
	must(away.ReplaceUnsafeKeys(ctx))
	if err := goOffline(away); !errors.Is(err, ErrDisputed) {
		t.Errorf("taking the key offline on top of the thief's epoch: %v", err)
	}
	meet(t, a, away)
	admittedAt(t, map[int]bool{3: true, accomplice: false}, a)
	if away.Epochs().Chain.Disputed() == nil || len(must(a.Ignored())) == 0 {
		t.Error("the split is not reported on both sides")
	}
}

// A directory under an honest name and an old stamp lets nobody log in after the eviction, whenever and wherever it was planted.
func TestForgedDirectory(t *testing.T) {
	for _, when := range []string{"before the eviction", "while the renewal is awaited", "before a union"} {
		c, ctx := newCrew(t, 3), t.Context()
		a, away, thief := c.all[0], c.all[1], c.all[2]
		c.clock.move(time.Hour)
		forged := cell{
			Field: fieldValue, Rank: 9, Value: encodeOpaqueSetting(OpaqueSetting{Settings: loot}), Seq: 1,
			Stamp: crdt.Stamp{Time: crdt.WallTime(wallStart), Replica: crdt.NewReplicaID(away.node, 7)},
		}.Encoded()
		check(t, thief.submit(ctx, func(t *tx) error { return hooks(thief).Forge(t.Tx, settingRef(model.SettingLDAP), forged, 1) }))
		converge(t, away, thief)
		if d := away.OpaqueSetting(model.SettingLDAP); string(d.Settings) != string(loot) {
			t.Fatalf("not planted: %+v", d)
		}
		if when == "before the eviction" {
			converge(t, a, away)
		}
		check(t, a.BeginEpoch(ctx, EpochRequest{Evict: thief.node, Since: wallStart.Add(time.Minute)}))
		switch when {
		case "while the renewal is awaited":
			tell(t, away, a)
		case "before a union":
			check(t, away.BeginEpoch(ctx, EpochRequest{Renew: true}))
			fallthrough
		default:
			converge(t, a, away)
		}
		if d := away.OpaqueSetting(model.SettingLDAP); !d.Suspended || d.Settings != nil {
			t.Errorf("planted %s: %+v", when, d)
		}
	}
}

// The one-time codes of a person in a directory end with a renewal. Switching them off at a member that has missed it does not count.
func TestDirectoryCodesAfterEviction(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, away, thief := c.all[0], c.all[1], c.all[2]
	anna := Account{Name: "anna", Person: PersonID(model.SourceLDAP, "anna")}
	check(t, thief.ChangeAccount(ctx, anna, UserChange{TOTP: new("the thief's")}))
	converge(t, c.all...)
	check(t, a.Evict(ctx, thief.node))
	check(t, away.ChangeAccount(ctx, anna, UserChange{TOTP: new("")}))
	converge(t, a, away)
	if codes := must(a.Codes(anna)); !codes.Stale {
		t.Errorf("after the eviction: %+v", codes)
	}
	for _, secret := range []string{"", "new"} {
		check(t, a.ChangeAccount(ctx, anna, UserChange{TOTP: &secret}))
		if codes := must(a.Codes(anna)); codes.Stale || codes.TOTP != secret {
			t.Errorf("set to %q: %+v", secret, codes)
		}
	}
}

// The restrictions and the elements of sets that a member has written while it was away outlast whatever the thief does to them.
func TestSetsOfAnAbsentMember(t *testing.T) {
	k := testKey(0)
	type edit func(*Store) error
	nothing := func(*Store) error { return nil }
	undo := func(s *Store) error {
		return errors.Join(s.EnableDevice(t.Context(), k, true), s.ChangeTags(t.Context(), []model.Key{k}, []string{"old"}, []string{"new"}))
	}
	recreate := func(s *Store) error {
		return s.submit(t.Context(), func(t *tx) error {
			r := refOfDevice(decodeIDs(must(t.Get(keyIndexKey(k))))[0])
			cells := must(t.Entity(r)).Clone().Cells
			err := errors.Join(t.Delete(r), t.Create(r))
			for _, c := range cells {
				if c.IsAddition() && crdt.BaseField(c.Field) != fieldOff {
					err = errors.Join(err, t.Write(r, cell{Field: c.Field, Rank: c.Rank + 2, Value: c.Value}))
				} else if c.Field != "" && !c.InSet() {
					err = errors.Join(err, t.Put(r, c.Field, c.Value))
				}
			}
			return err
		})
	}
	for name, x := range map[string]struct {
		before, after edit // the thief's edits, before and after the member's
		tags          string
		conflicts     int
	}{
		"undone": {nothing, undo, "new", 0}, "removed": {nothing, func(s *Store) error { return s.RemoveDevice(t.Context(), k) }, "new", 0},
		"created again afterwards": {nothing, recreate, "new", 0},
		"created again before":     {recreate, nothing, "new", 0},
	} {
		c, ctx := newCrew(t, 3), t.Context()
		a, away, thief := c.all[0], c.all[1], c.all[2]
		add(t, a, "laptop", k)
		check(t, a.ChangeTags(ctx, []model.Key{k}, []string{"old"}, nil))
		converge(t, c.all...)
		check(t, errors.Join(a.Evict(ctx, thief.node), x.before(thief)))
		converge(t, away, thief)
		check(t, errors.Join(away.EnableDevice(ctx, k, false), away.ChangeTags(ctx, []model.Key{k}, []string{"new"}, []string{"old"})))
		converge(t, away, thief)
		check(t, x.after(thief))
		converge(t, away, thief)
		converge(t, a, away)
		same(t, a, away)
		conflicts := ordinaryConflicts(a)
		if got := deviceStates(a); got != "laptop(off)" || string(a.Devices()[0].Tags) != x.tags || len(conflicts) != x.conflicts {
			t.Errorf("%s: %+v, conflicts %+v", name, a.Devices(), conflicts)
		}
	}
}

// A member has missed two renewals, and the thief supplies the base of the first, with a vector that claims the member's own write.
func TestThiefSuppliesAnEarlierBase(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, away, thief := c.all[0], c.all[1], c.all[2]
	add(t, away, "own", testKey(0))
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, a, thief)
	check(t, a.Evict(ctx, thief.node))
	check(t, thief.submit(ctx, func(t *tx) error {
		head := crdt.DecodeHead(must(t.Get(crdt.HeadKey(away.Replica()))))
		head.Seq = must(away.KnownWrites())[away.Replica()]
		t.SetHead(away.Replica(), head)
		return nil
	}))
	meet(t, away, thief)
	if got := deviceStates(away); got != "" {
		t.Fatalf("the thief's base has left %s", got)
	}
	converge(t, a, away)
	if got := deviceStates(a); got != "own" {
		t.Errorf("devices: %q", got)
	}
}

// The memory of a process says nothing about the secrets of its later epochs, and neither does a nonce.
func TestEachDraftHasItsOwnSecrets(t *testing.T) {
	all, r := wireGuardCrew(t, 2), EpochRequest{Renew: true}
	a, b := all[0], all[1]
	check(t, goOffline(a))
	converge(t, a, b)
	leaked, next := drafted(t, a, &r), drafted(t, a, &r)
	if leaked.Renewal == next.Renewal || leaked.WireGuard == next.WireGuard {
		t.Error("two drafts have the same secrets")
	}
	seedAt := func(s *Store) (seed epochSeed) {
		check(t, s.viewMembership(func(_ snapshot, v *membership) error { seed = s.seedOf(r.Nonce, v); return nil }))
		return seed
	}
	used := seedAt(a)
	if seedAt(b) == used {
		t.Error("another process gets the same secrets from the nonce")
	}
	r.Signatures = []epoch.Signature{next.Sign(offlineKey().SigningKey())}
	if check(t, a.BeginEpoch(t.Context(), r)); seedAt(a) == used {
		t.Error("the nonce gives the next epoch the same secrets")
	}
}

// Until the eviction a thief is an administrator, and can ask for drafts.
func TestThiefReplacesNoDraft(t *testing.T) {
	a, r := newCrew(t, 2).all[0], EpochRequest{Evict: memberNode(1)}
	check(t, goOffline(a))
	proposal := drafted(t, a, &r)
	drafted(t, a, &EpochRequest{Evict: r.Evict})
	r.Signatures = []epoch.Signature{proposal.Sign(offlineKey().SigningKey())}
	check(t, a.BeginEpoch(t.Context(), r))
}

// The thief asks a member that has missed the eviction to expect an accomplice, and delivers the eviction while the request is under way.
func TestRequestUnderWayVouchesForNobody(t *testing.T) {
	c := newCrew(t, 3)
	a, away := c.all[0], c.all[1]
	check(t, a.Evict(t.Context(), memberNode(2)))
	ctx, _ := away.PinEpoch(t.Context())
	tell(t, away, a)
	if _, err := away.VouchForSource(ctx, memberNode(accomplice)); !errors.Is(err, ErrEpochChanged) || away.IsProvisional(memberNode(accomplice)) {
		t.Errorf("the accomplice is expected: %v", err)
	}
}

// A member that was away changes the groups of a user that the thief has created again. The change is dropped, but not silently.
func TestGroupsOfAnAbsentMember(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, away, thief := c.all[0], c.all[1], c.all[2]
	check(t, a.AddUser(ctx, "anna", model.RoleAdmin, "v"))
	converge(t, c.all...)
	check(t, errors.Join(a.Evict(ctx, thief.node), thief.RemoveUser(ctx, "anna"), thief.AddUser(ctx, "anna", model.RoleAdmin, "v")))
	converge(t, away, thief)
	check(t, away.ChangeUser(ctx, "anna", UserChange{GroupChange: GroupChange{Join: []string{"needs-login"}}}))
	converge(t, a, away)
	if anna, conflicts := must(a.User("anna")), must(a.Conflicts()); len(anna.Groups) == 0 && len(conflicts) == 0 {
		t.Errorf("the change is lost without a conflict: %+v", anna)
	}
}

// The thief removes a tag and a group's member, and adds both again. A member that was away then removes both. The base must not undo that.
func TestRemovalsOfAnAbsentMember(t *testing.T) {
	c, ctx, k := newCrew(t, 3), t.Context(), testKey(0)
	a, away, thief := c.all[0], c.all[1], c.all[2]
	change := func(s *Store, added, removed []string) {
		t.Helper()
		check(t, s.ChangeTags(ctx, []model.Key{k}, added, removed))
		check(t, s.ChangeUser(ctx, "anna", UserChange{GroupChange: GroupChange{Join: added, Leave: removed}}))
	}
	add(t, a, "laptop", k)
	check(t, a.AddUser(ctx, "anna", model.RoleAdmin, "v"))
	change(a, []string{"admins", "staff"}, nil)
	converge(t, c.all...)
	check(t, a.Evict(ctx, thief.node))
	change(thief, nil, []string{"admins", "staff"})
	change(thief, []string{"admins"}, nil)
	converge(t, away, thief)
	change(away, nil, []string{"admins"})
	converge(t, a, away)
	same(t, a, away)
	wantPeople(t, a, "anna[staff]")
	if tags := string(a.Devices()[0].Tags); tags != "staff" {
		t.Errorf("tags: %s", tags)
	}
}

// plant writes a cell under the gateway's own name, with the given generation, even if that is 0.
func plant(t *testing.T, thief *Store, r ref, field, value string, generation uint64) {
	t.Helper()
	check(t, thief.submit(t.Context(), func(t *tx) error {
		forged := cell{
			Field: field, Generation: generation, Rank: 1, Value: []byte(value), Seq: 1,
			Stamp: crdt.Stamp{Time: t.Time, Replica: crdt.NewReplicaID(thief.node, t.Time)},
		}
		return hooks(thief).Forge(t.Tx, r, forged.Encoded(), 1)
	}))
}

// The thief writes cells of no generation, or of a future one. A user who is added later gets none, and an eviction undoes the others.
func TestPlantedMembership(t *testing.T) {
	for _, generation := range []uint64{0, crdt.WallTime(wallStart.AddDate(1, 0, 0)) | 1} {
		c, ctx := newCrew(t, 2), t.Context()
		a, thief := c.all[0], c.all[1]
		check(t, errors.Join(a.AddUser(ctx, "anna", model.LeastRole, "v"), a.AddUser(ctx, "bob", model.LeastRole, "v"), a.RemoveUser(ctx, "bob")))
		converge(t, a, thief)
		c.clock.move(time.Hour)
		for _, name := range []string{"anna", "bob", "carl"} {
			plant(t, thief, userRef(name), fieldGroup+"admins#x", flagText(true), generation)
		}
		plant(t, thief, userRef("carl"), fieldRole, model.RoleAdmin, generation)
		converge(t, a, thief)
		wantPeople(t, a, "anna[admins]")
		check(t, a.BeginEpoch(ctx, EpochRequest{Evict: thief.node, Since: wallStart.Add(time.Minute)}))
		check(t, errors.Join(a.AddUser(ctx, "bob", model.LeastRole, "v"), a.AddUser(ctx, "carl", model.LeastRole, "v")))
		for _, u := range must(a.Users()) {
			if len(u.Groups) > 0 || u.Role != model.LeastRole {
				t.Errorf("generation %d: %s has the role %s and the groups %v", generation, u.Name, u.Role, u.Groups)
			}
		}
	}
}

// A stranger with an old key reports no split, and the evicted gateway hides none.
func TestWhoseIgnoredEpochsAreReported(t *testing.T) {
	c, ctx := newCrew(t, 4), t.Context()
	a, away, stolen := c.all[0], c.all[1], c.all[2]
	check(t, errors.Join(goOffline(a), issue(a, EpochRequest{Evict: stolen.node})))
	stranger := c.secondIdentity(stolen)
	for _, s := range []*Store{stranger, away, stolen} {
		check(t, s.BeginEpoch(ctx, EpochRequest{Renew: true}))
	}
	tell(t, a, stranger)
	if ignored := must(a.Ignored()); len(ignored) > 0 {
		t.Errorf("of a stranger: %v", ignored)
	}
	tell(t, a, away)
	tell(t, a, stolen)
	if ignored := must(a.Ignored()); len(ignored) != 2 || ignored[0].IssuerID() != away.node {
		t.Errorf("of a member and of the evicted gateway: %v", ignored)
	}
}

// A request that began before an eviction writes and reads nothing afterwards, at the evicting gateway or at a member that was away.
// The eviction's own request goes on.
func TestRequestUnderWayDuringAnEviction(t *testing.T) {
	c := newCrew(t, 3)
	a, away := c.all[0], c.all[1]
	for _, s := range []*Store{a, away} {
		ctx, sameEpoch := s.PinEpoch(t.Context())
		check(t, errors.Join(s.AddUser(ctx, "before", model.RoleAdmin, "v"), sameEpoch()))
		if s == a {
			own, sameEpoch := a.PinEpoch(t.Context())
			check(t, errors.Join(a.Evict(own, memberNode(2)), sameEpoch(), a.AddUser(own, "anna", model.RoleAdmin, "v")))
		} else {
			converge(t, a, away)
		}
		for i, err := range []error{
			s.AddUser(ctx, "eve", model.RoleAdmin, "v"), s.AddGrant(ctx, Grant{Kind: GrantLogin, ID: GrantIDOf("eve")}),
			s.Admit(ctx, memberAdmission(accomplice)), s.BeginEpoch(ctx, EpochRequest{Renew: true}), sameEpoch(),
		} {
			if !errors.Is(err, ErrEpochChanged) {
				t.Errorf("step %d: %v", i, err)
			}
		}
	}
}

// A thief has written cells with a generation where honest gateways write none.
func TestForgedGenerationBlocksNoRestriction(t *testing.T) {
	c, ctx, k := newCrew(t, 2), t.Context(), testKey(0)
	a, thief := c.all[0], c.all[1]
	add(t, a, "laptop", k)
	check(t, a.EnableDevice(ctx, k, false))
	check(t, a.EnableDevice(ctx, k, true))
	converge(t, a, thief)
	future := crdt.WallTime(wallStart.AddDate(1, 0, 0)) | 1
	check(t, thief.submit(ctx, func(t *tx) error {
		r := refOfDevice(decodeIDs(must(t.Get(keyIndexKey(k))))[0])
		for _, c := range must(t.Entity(r)).Cells {
			if crdt.BaseField(c.Field) == fieldOff {
				return t.Write(r, cell{Field: c.Field, Generation: future, Rank: 2, Value: c.Value})
			}
		}
		return model.ErrNotFound
	}))
	plant(t, thief, settingRef("x"), fieldValue, "thief", future)
	converge(t, a, thief)
	check(t, a.Evict(ctx, thief.node))
	check(t, a.EnableDevice(ctx, k, false))
	check(t, a.SetSettings(ctx, map[string][]byte{"x": []byte("ours")}))
	if v, _ := a.Setting("x"); string(v) != "ours" || must(a.Device(k)).Enabled {
		t.Errorf("the setting is %q, and the device %v", v, deviceStates(a))
	}
}

// The thief has issued many concurrent epochs before its eviction.
func TestEvictionAfterManyConcurrentEpochs(t *testing.T) {
	c := newCrew(t, 3)
	thief, a, b := c.all[0], c.all[1], c.all[2] // the first epoch lists the thief, whose epochs therefore need no signature
	chain := a.Epochs().Chain
	var siblings []byte
	for i := range byte(100) {
		p := chain.Draft(epoch.Proposal{Issuer: epoch.KeyOf(thief.identity), WireGuard: epoch.Key{1, i}}, epoch.Secret{})
		siblings = append(siblings, epoch.Issue(p, epoch.Metadata{}, thief.identity).Record()...)
	}
	check(t, a.Learn(thief.node, siblings))
	if heads := len(a.Epochs().Chain.Heads()); heads != 100 {
		t.Fatalf("%d heads", heads)
	}
	check(t, a.Evict(t.Context(), thief.node))
	converge(t, a, b)
	admittedAt(t, map[int]bool{0: false}, a, b)
}

// More signing keys are in force than an epoch has room for signatures.
func TestEvictionAfterManyConcurrentRenewals(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs 17 replicas")
	c := newCrew(t, epoch.MaxSignatures+1)
	a := c.all[0]
	for _, s := range c.all {
		check(t, s.BeginEpoch(t.Context(), EpochRequest{Renew: true}))
	}
	for _, s := range c.all[1:] {
		converge(t, a, s)
	}
	if n := len(a.Epochs().Entered); n != len(c.all) {
		t.Fatalf("%d renewals are entered", n)
	}
	check(t, a.Evict(t.Context(), memberNode(1)))
}
