package cluster

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/epoch"
)

// droppedList describes the conflicts whose reason is Dropped, sorted. Revocations end with "!".
func droppedList(s *Store) string {
	var all []string
	for _, c := range must(s.Conflicts()) {
		if c.Reason == Dropped {
			all = append(all, fmt.Sprintf("%s %s %s%s", c.Ref.Kind, cmp.Or(c.Name, c.Ref.ID), c.Other.Text, map[bool]string{true: "!"}[c.Revokes]))
		}
	}
	slices.Sort(all)
	return strings.Join(all, ", ")
}

// ordinaryConflicts returns the conflicts whose reason is not Dropped.
func ordinaryConflicts(s *Store) []Conflict {
	return filter(must(s.Conflicts()), func(c Conflict) bool { return c.Reason != Dropped })
}

func resolveAll(t *testing.T, s *Store, other bool) {
	t.Helper()
	for _, c := range must(s.Conflicts()) {
		check(t, second(s.ResolveConflict(t.Context(), c.ID, other)))
	}
}

// renewalWithout returns a crew whose first gateway has replaced all keys without the writes of the last, which the others had.
func renewalWithout(t *testing.T, n int, before, lacked func(*Store)) *crew {
	c := newCrew(t, n)
	before(c.all[0])
	converge(t, c.all...)
	c.clock.move(time.Minute)
	lacked(c.all[n-1])
	converge(t, c.all[1:]...)
	check(t, c.all[0].BeginEpoch(t.Context(), EpochRequest{Renew: true}))
	converge(t, c.all[:n-1]...)
	return c
}

func TestDroppedWritesAreKeptAside(t *testing.T) {
	const listed = "device added added, device disabled enabled: false!, device removed removed!, device renamed name: other"
	ctx, psk := t.Context(), model.Key{'s', 'e', 'c', 'r', 'e', 't'}
	before := func(s *Store) {
		for i, name := range []string{"disabled", "removed", "renamed"} {
			add(t, s, name, testKey(i))
		}
	}
	lacked := func(s *Store) {
		add(t, s, "added", testKey(3))
		check(t, errors.Join(s.EnableDevice(ctx, testKey(0), false), s.EnableDevice(ctx, testKey(1), false), s.RemoveDevices(ctx, []model.Key{testKey(1)}),
			s.RenameDevice(ctx, testKey(2), "other"), s.SetPresharedKey(ctx, testKey(3), psk)))
	}
	for name, x := range map[string]struct {
		then    func(*crew)
		devices string
	}{
		"dismissed": {func(c *crew) { resolveAll(t, c.all[0], false) }, "disabled removed renamed"},
		"applied": {func(c *crew) {
			resolveAll(t, c.all[0], true)
			added, removed := must(c.all[0].Device(testKey(3))), must(c.all[0].RemovedDevices())
			if !reflect.DeepEqual(added, must(c.all[3].Device(testKey(3)))) || len(removed) != 1 || removed[0].Enabled {
				t.Errorf("added %+v, removed %+v", added, removed)
			}
		}, "added disabled(off) other"},
		"sent again": {func(c *crew) {
			converge(t, c.all...)
			check(t, c.all[0].ForgetResentWrites(ctx))
			if count := contents(t, c.all[0])[string(droppedCountKey(true))]; count != nil {
				t.Errorf("records are left: %x", count)
			}
		}, "added disabled(off) other"},
	} {
		c := renewalWithout(t, 4, before, lacked)
		a := c.all[0]
		check(t, a.ForgetResentWrites(ctx))
		all, review := sameConflicts(t, c.all[:3]...), must(a.Review(a.Renewals()[0], time.Time{}))
		if got := droppedList(a); got != listed || len(review.Dropped) != 4 || deviceStates(a) != "disabled removed renamed" {
			t.Fatalf("listed: %s; review: %+v; devices: %s", got, review.Dropped, deviceStates(a))
		}
		if text := fmt.Sprint(all); !strings.Contains(text, "psk: (secret)") || strings.Contains(text, model.KeyString(psk)) {
			t.Errorf("the preshared key: %s", text)
		}
		x.then(c)
		converge(t, c.all[:3]...)
		for _, s := range c.all[:3] {
			if sound(t, s); deviceStates(s) != x.devices || len(must(s.Conflicts())) > 0 {
				t.Errorf("%s: devices %s, conflicts %+v", name, deviceStates(s), must(s.Conflicts()))
			}
		}
	}
}

// The gateway that replaces the keys has been away for so long that the others have purged the tombstones which it lacks.
func TestPurgedDeletionsAreListed(t *testing.T) {
	ctx, c := t.Context(), newCrew(t, 3)
	away, a, author := c.all[0], c.all[1], c.all[2]
	for i, name := range []string{"removed", "untagged", "unchanged"} {
		add(t, a, name, testKey(i))
		check(t, a.ChangeTags(ctx, []model.Key{testKey(i)}, []string{"ops"}, nil))
	}
	c.equal()
	c.remove(author, 0)
	check(t, author.ChangeTags(ctx, []model.Key{testKey(1)}, nil, []string{"ops"}))
	converge(t, a, author)
	c.round(a, author)
	c.clock.move(2 * DefaultMaxAbsence)
	c.round(a, author)
	c.want("purged without the absent member", 0, 0, 0)
	check(t, away.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, away, a)
	if got := droppedList(away); got != "device removed removed!, device untagged tags: remove ops!" {
		t.Fatalf("listed: %s", got)
	}
	resolveAll(t, away, true)
	if got := deviceStates(away); got != "unchanged untagged" || must(away.Device(testKey(1))).Tags != "" {
		t.Errorf("devices: %s", got)
	}
}

// A removal is listed if its author has purged it before the addition, which the base lacked too, was sent again.
func TestRemovalPurgedAfterRenewalIsListed(t *testing.T) {
	ctx, c := t.Context(), newCrew(t, 3)
	issuer, remover, adder := c.all[0], c.all[1], c.all[2]
	add(t, issuer, "laptop", testKey(0))
	c.equal()
	check(t, adder.ChangeTags(ctx, []model.Key{testKey(0)}, []string{"ops"}, nil))
	converge(t, remover, adder)
	check(t, remover.ChangeTags(ctx, []model.Key{testKey(0)}, nil, []string{"ops"}))
	converge(t, remover, adder)
	check(t, issuer.BeginEpoch(ctx, EpochRequest{Renew: true}))
	for range 2 {
		pull(t, storeState{remover}, storeState{issuer})
	}
	c.clock.move(2 * DefaultMaxAbsence / 3)
	for range 2 {
		pull(t, storeState{adder}, storeState{issuer})
	}
	c.clock.move(2 * DefaultMaxAbsence / 3)
	c.round(remover)
	for range 2 { // the second time is a full sync
		pull(t, storeState{issuer}, storeState{remover})
		pull(t, storeState{adder}, storeState{remover})
	}
	c.equal()
	if got := droppedList(issuer); got != "device laptop tags: remove ops!" {
		t.Errorf("listed: %q", got)
	}
}

// A dropped departure is listed, whatever is left of it.
func TestDroppedDeparturesAreListed(t *testing.T) {
	ctx := t.Context()
	for name, depart := range map[string]func(c *crew, by, gone *Store){
		"left": func(_ *crew, by, gone *Store) {
			check(t, gone.Leave(ctx))
			converge(t, by, gone)
		},
		"forgotten": func(c *crew, by, gone *Store) {
			by.departedLimits = departedLimits{batch: 1}
			check(t, errors.Join(by.RemoveGateway(ctx, gone.node), by.ForgetDeparted(ctx)))
			c.clock.move(2 * DefaultMaxAbsence)
			c.round(by)
			c.want("purged without the absent member", 0, 0, 0)
		},
	} {
		c := newCrew(t, 3)
		away, a, gone := c.all[0], c.all[1], c.all[2]
		depart(c, a, gone)
		check(t, away.BeginEpoch(ctx, EpochRequest{Renew: true}))
		converge(t, away, a)
		if all := must(away.Conflicts()); len(all) != 1 || all[0].Revokes != (name == "forgotten") {
			t.Fatalf("%s: listed: %s", name, droppedList(away))
		}
		if resolveAll(t, away, true); !away.Departed(gone.node) {
			t.Errorf("%s: the gateway is a member again", name)
		}
	}
}

// Each kind of revocation is critical, and applying it has the effect that it had.
func TestDroppedRevocationsOfEachKind(t *testing.T) {
	ctx, k := t.Context(), testKey(0)
	before := func(s *Store) {
		add(t, s, "laptop", k)
		check(t, errors.Join(s.ChangeTags(ctx, []model.Key{k}, []string{"ops"}, nil), s.AddUser(ctx, "anna", model.RoleAdmin, "v", "staff"),
			s.Admit(ctx, memberAdmission(7))))
		for range 2 {
			check(t, s.BeginEpoch(ctx, EpochRequest{WireGuard: true}))
		}
	}
	oldKey := func(s *Store) KeyID { return s.WireGuardKeys()[len(s.WireGuardKeys())-1].ID }
	for name, x := range map[string]struct {
		revoke  func(*Store) error
		revoked func(*Store) bool
	}{
		"tag": {
			func(s *Store) error { return s.ChangeTags(ctx, []model.Key{k}, nil, []string{"ops"}) },
			func(s *Store) bool { return must(s.Device(k)).Tags == "" },
		},
		"disabled twice": {
			func(s *Store) error { return errors.Join(s.EnableDevice(ctx, k, false), s.EnableDevice(ctx, k, false)) },
			func(s *Store) bool { return !must(s.Device(k)).Enabled },
		},
		"key": {
			func(s *Store) error { return second(s.RekeyDevice(ctx, k, testKey(1))) },
			func(s *Store) bool { return second(s.Device(k)) != nil && second(s.Device(testKey(1))) == nil },
		},
		"group": {
			func(s *Store) error {
				return s.ChangeUser(ctx, "anna", UserChange{GroupChange: GroupChange{Leave: []string{"staff"}}})
			},
			func(s *Store) bool { return len(must(s.User("anna")).Groups) == 0 },
		},
		"user created again": {
			func(s *Store) error {
				return errors.Join(s.RemoveUser(ctx, "anna"), s.AddUser(ctx, "anna", model.LeastRole, "v"))
			},
			func(s *Store) bool { u := must(s.User("anna")); return u.Role == model.LeastRole && len(u.Groups) == 0 },
		},
		"default": {
			func(s *Store) error {
				return s.SetSettings(ctx, map[string][]byte{settingDefaultNetworks: []byte(model.Deny)})
			},
			func(s *Store) bool { return s.AdminSetting(settingDefaultNetworks) == string(model.Deny) },
		},
		"gateway": {
			func(s *Store) error { return s.RemoveGateway(ctx, memberNode(7)) },
			func(s *Store) bool { return s.Departed(memberNode(7)) },
		},
		"WireGuard key": {
			func(s *Store) error { return s.RetireWireGuardKeys(ctx, oldKey(s)) },
			func(s *Store) bool {
				return slices.Contains(slices.Collect(maps.Values(s.Keyring().Former)), WireGuardKey)
			},
		},
	} {
		a := renewalWithout(t, 3, before, func(s *Store) { check(t, x.revoke(s)) }).all[0]
		if !strings.Contains(droppedList(a), "!") || x.revoked(a) {
			t.Errorf("%s: listed: %s", name, droppedList(a))
		}
		if resolveAll(t, a, true); !x.revoked(a) || droppedList(a) != "" {
			t.Errorf("%s is not applied; listed: %s", name, droppedList(a))
		}
	}
}

// A member's own addition returns, although the base has never heard of the device. The removal by a third gateway must be listed.
func TestDroppedRemovalOfAResentDevice(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, b, author := c.all[0], c.all[1], c.all[2]
	add(t, b, "laptop", testKey(0))
	converge(t, b, author)
	check(t, author.RemoveDevice(ctx, testKey(0)))
	converge(t, b, author)
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, a, b)
	if got := droppedList(a); got != "device laptop removed!" {
		t.Errorf("listed: %s; devices: %s", got, deviceStates(a))
	}
}

// The base has never heard of a device that was disabled and removed. The block that the removal has left must be listed.
func TestDroppedBlock(t *testing.T) {
	a := renewalWithout(t, 3, func(*Store) {}, func(s *Store) {
		add(t, s, "stolen", testKey(0))
		check(t, errors.Join(s.EnableDevice(t.Context(), testKey(0), false), s.RemoveDevices(t.Context(), []model.Key{testKey(0)})))
	}).all[0]
	if !strings.Contains(droppedList(a), "!") {
		t.Errorf("listed: %s", droppedList(a))
	}
	resolveAll(t, a, true)
	if add(t, a, "stolen", testKey(0)); deviceStates(a) != "stolen(off)" {
		t.Error(deviceStates(a))
	}
}

// The member that made a record leaves too, and a further renewal lacks the record.
func TestRecordOutlastsAFurtherRenewal(t *testing.T) {
	c, ctx := newCrew(t, 4), t.Context()
	a, b, recorder, author := c.all[0], c.all[1], c.all[2], c.all[3]
	add(t, author, "laptop", testKey(0))
	converge(t, recorder, author)
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, a, b)
	converge(t, recorder, b)
	if droppedList(a) != "" || droppedList(b) == "" {
		t.Fatalf("listed at the issuer: %q, at the member: %q", droppedList(a), droppedList(b))
	}
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, a, b)
	if got := droppedList(a); got != "device laptop added" {
		t.Errorf("listed: %q", got)
	}
}

// A third gateway's write has lost to a concurrent write. Its conflict is dropped, too.
func TestDroppedConflictStaysListed(t *testing.T) {
	c, ctx := newCrew(t, 3), t.Context()
	a, b, author := c.all[0], c.all[1], c.all[2]
	add(t, a, "laptop", testKey(0))
	converge(t, c.all...)
	check(t, author.RenameDevice(ctx, testKey(0), "earlier"))
	c.clock.move(time.Minute)
	check(t, b.RenameDevice(ctx, testKey(0), "later"))
	converge(t, b, author)
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	converge(t, a, b)
	if got := droppedList(a); got != "device later name: earlier" {
		t.Errorf("listed: %q", got)
	}
}

// Other writes neither crowd out a revocation, nor keep a member from entering the renewal.
func TestDroppedWritesAreBounded(t *testing.T) {
	ctx := t.Context()
	c := renewalWithout(t, 3, func(s *Store) { check(t, s.AddUser(ctx, "anna", model.RoleAdmin, "v")) }, func(s *Store) {
		for i := range 2 * maxDropped * droppedUnit / (60 << 10) {
			check(t, s.SetSettings(ctx, map[string][]byte{fmt.Sprint("large", i): make([]byte, 60<<10)}))
		}
		for i := range 400 {
			check(t, s.submit(ctx, func(t *tx) error { return t.Put(settingRef("wide"), fmt.Sprint("f", i), []byte{1}) }))
		}
		check(t, s.RemoveUser(ctx, "anna"))
	})
	a := c.all[0]
	size := 0
	check(t, a.Each(kindDropped, func(_ []byte, e *entity) error { size += len(e.Value(fieldValue)); return nil }))
	review := must(a.Review(a.Renewals()[0], time.Time{}))
	if size > (maxDropped+100)*droppedUnit || !review.MoreDropped || !strings.Contains(droppedList(a), "user anna removed!") {
		t.Errorf("%d bytes, more: %v, listed: %.300s", size, review.MoreDropped, droppedList(a))
	}
	all := must(a.Conflicts())
	more := all[slices.IndexFunc(all, func(c Conflict) bool { return c.Ref.Kind == kindEpoch })]
	if _, err := a.ResolveConflict(ctx, more.ID, true); !isInvalid(err, "no room to keep") {
		t.Errorf("applying what was not kept: %v", err)
	}
}

// plantRecord stores a forged record of the given cells, and returns its conflict.
func plantRecord(t *testing.T, s *Store, r ref, cells ...cell) Conflict {
	t.Helper()
	d := droppedRecord{Ref: []byte(r), Final: true}
	for _, c := range cells {
		d.add(c)
	}
	check(t, s.Submit(t.Context(), func(t *crdt.Tx) error { return putDroppedValue(t, d.encode()) }))
	return must(s.FindConflict(fmt.Sprintf("%x", droppedID(d.encode()))))
}

func storedEntity(t *testing.T, s *Store, r ref) (e *entity) {
	t.Helper()
	check(t, s.View(func(txn snapshot) (err error) { e, err = txn.Entity(r); return err }))
	return e
}

func TestApplyingWritesWhatIsListed(t *testing.T) {
	ctx, k, long := t.Context(), testKey(0), strings.Repeat("a", 300)+"z"
	r := refOfDevice(model.DeviceID(k))
	element := func(set, value string) cell { return cell{Field: set + "#1", Rank: 1, Value: []byte(value)} }
	for name, x := range map[string]struct {
		cells   func(e *entity) []cell
		listed  string
		applied func(e *entity) bool
	}{
		"deletion with additions": {
			func(e *entity) []cell {
				off := cell{Field: fieldOff + "#1", Rank: 2, Value: []byte(offDisabled), Suspended: true}
				return []cell{{Generation: e.Generation() + 1}, element(fieldBlocked, blockMark), off, element(model.DetailTags, "admin")}
			},
			"removed; enabled: false (if restored); blocked: add yes",
			func(e *entity) bool {
				return !e.Alive() && isBlocked(e) && !e.Has(model.DetailTags, "admin") && len(e.SuspendedElements(fieldOff)) == 1
			},
		},
		"deletion with a value": {
			func(e *entity) []cell { return []cell{{Generation: e.Generation() + 1, Value: []byte("for good")}} },
			"removed",
			func(e *entity) bool {
				return len(e.Value(existence)) == 0 && len(e.SuspendedElements(model.DetailTags)) == 1
			},
		},
		"removal of another element": {
			func(e *entity) []cell {
				ops := slices.Collect(e.Additions(model.DetailTags))[0]
				return []cell{{Field: ops.Field, Rank: ops.Rank + 1, Value: []byte("other")}}
			},
			"tags: remove ops",
			func(e *entity) bool { return e.Elements(model.DetailTags) == nil },
		},
		"addition over another element": {
			func(e *entity) []cell {
				ops := slices.Collect(e.Additions(model.DetailTags))[0]
				return []cell{{Field: ops.Field, Rank: ops.Rank + 2, Value: []byte("other")}}
			},
			"tags: remove ops; tags: add other",
			func(e *entity) bool { return slices.Equal(e.Elements(model.DetailTags), []string{"other"}) },
		},
		"unreviewed, long and unprintable values": {
			func(*entity) []cell {
				return []cell{element(fieldReplacedKeys, "x"), element(fieldEnrolKeys, long), element(fieldIdentity, "a\nb")}
			},
			"replaced-keys: add (secret); " + fieldEnrolKeys + ": add " + long + "; " + fieldIdentity + `: add "a\nb"`,
			func(e *entity) bool { return e.Has(fieldReplacedKeys, "x") && e.Has(fieldEnrolKeys, long) },
		},
		"future time": {
			func(e *entity) []cell {
				return []cell{{Field: fieldName, Generation: e.Generation(), Stamp: crdt.Stamp{Time: 1 << 61}, Value: []byte("other")}}
			},
			"name: other",
			func(e *entity) bool { return !e.Get(fieldName).Saw(&cell{Stamp: crdt.Stamp{Time: 1 << 61}}) },
		},
	} {
		s := newCrew(t, 1).all[0]
		add(t, s, "laptop", k)
		check(t, s.ChangeTags(ctx, []model.Key{k}, []string{"ops"}, nil))
		c := plantRecord(t, s, r, x.cells(storedEntity(t, s, r))...)
		if got := strings.Join(c.Changes, "; "); got != x.listed {
			t.Errorf("%s: listed: %s", name, got)
		}
		if check(t, second(s.ResolveConflict(ctx, c.ID, true))); !x.applied(storedEntity(t, s, r)) {
			t.Errorf("%s: the device is not as listed", name)
		}
	}
}

// The entity of a record is occupied. Each member reports that, even after an earlier report was dismissed.
func TestOccupiedRecordIsReportedByEachMember(t *testing.T) {
	c, ctx := newCrew(t, 2), t.Context()
	d := droppedRecord{Ref: []byte(settingRef("x")), Final: true}
	d.add(cell{Field: fieldValue, Value: []byte("y")})
	at := crdt.RefOf(kindDropped, droppedID(d.encode()))
	check(t, c.all[0].Submit(ctx, func(t *crdt.Tx) error { return t.Put(at, "other", []byte{1}) }))
	for _, s := range c.all {
		converge(t, c.all...)
		check(t, s.Submit(ctx, func(t *crdt.Tx) error { return putDropped(t, epoch.ID{1}, []droppedRecord{d}) }))
		if got := droppedList(s); !strings.HasPrefix(got, kindEpoch) || len(storedEntity(t, s, at).Cells) != 1 {
			t.Errorf("listed: %q", got)
		}
		resolveAll(t, s, false)
	}
}

func TestEndedCredentialsAreNotListed(t *testing.T) {
	ctx, person := t.Context(), Account{Name: "bob", Person: memberNode(9).String()}
	setCodes := func(s *Store, secret string) error {
		return s.update(ctx, func(t *tx) error {
			return t.changeAccount(person, must(person.read(t)), UserChange{TOTP: &secret})
		})
	}
	before := func(s *Store) {
		check(t, errors.Join(s.AddUser(ctx, "anna", model.RoleAdmin, "v"), setCodes(s, "first")))
	}
	a := renewalWithout(t, 3, before, func(s *Store) {
		verifier := "dropped"
		check(t, errors.Join(s.ChangeUser(ctx, "anna", UserChange{Verifier: &verifier}), setCodes(s, "dropped"),
			s.AddGrant(ctx, Grant{Kind: GrantEnrolKey, ID: model.GrantID{1}, Name: "fleet"})))
	}).all[0]
	if got := droppedList(a); got != "" {
		t.Errorf("listed: %s", got)
	}
}

// The settings lack the renewal's mark, so they would replace working settings by void ones.
func TestDroppedDirectoryIsListedButNotApplied(t *testing.T) {
	a := renewalWithout(t, 3, func(*Store) {}, func(s *Store) {
		check(t, s.SetOpaqueSettings(t.Context(), map[string]OpaqueSetting{model.SettingLDAP: {Settings: []byte("x")}}))
	}).all[0]
	conflicts := must(a.Conflicts())
	if len(conflicts) != 1 {
		t.Fatalf("conflicts %+v", conflicts)
	}
	err := a.update(t.Context(), func(t *tx) error { return a.resolveDropped(t, conflicts[0], true) })
	if !isInvalid(err, "have ended these settings") {
		t.Errorf("applying the settings: %v", err)
	}
}

// A record that changes nothing is deleted, but not while an absent member may have a write that makes the record matter.
func TestHiddenRecordIsDeletedOnceAcknowledged(t *testing.T) {
	c, ctx := newCrew(t, 4), t.Context()
	a, b, absent, author := c.all[0], c.all[1], c.all[2], c.all[3]
	add(t, a, "twice", testKey(0))
	add(t, a, "tombstone", testKey(1))
	converge(t, c.all...)
	add(t, absent, "late", testKey(2))
	converge(t, absent, author)
	check(t, errors.Join(author.RemoveDevice(ctx, testKey(2)), author.EnableDevice(ctx, testKey(0), false)))
	converge(t, b, author)
	check(t, errors.Join(a.EnableDevice(ctx, testKey(0), false), a.RemoveGateway(ctx, author.node)))
	check(t, a.BeginEpoch(ctx, EpochRequest{Renew: true}))
	cleanUp := func(all ...*Store) {
		for range 2 {
			converge(t, all...)
			for _, s := range all {
				check(t, s.AcknowledgeTombstones(ctx, DefaultMaxAbsence))
			}
		}
		converge(t, all...)
		check(t, a.ForgetResentWrites(ctx))
	}
	if cleanUp(a, b); droppedList(a) != "" || contents(t, a)[string(droppedCountKey(true))] == nil {
		t.Fatalf("want only hidden records; listed: %s", droppedList(a))
	}
	converge(t, a, b, absent)
	check(t, a.RemoveDevice(ctx, testKey(1)))
	cleanUp(a, b, absent)
	check(t, a.EnableDevice(ctx, testKey(0), true))
	if got := droppedList(a); got != "device late removed!" {
		t.Errorf("listed: %s", got)
	}
}

// A record may be forged. Listing and applying it must be safe.
func FuzzDroppedRecord(f *testing.F) {
	for _, r := range []ref{refOfDevice(model.DeviceID{1}), settingRef("x"), userRef("anna"), admissionRef(memberNode(1))} {
		d := droppedRecord{Renewal: epoch.ID{1}, Ref: []byte(r)}
		d.add(cell{Generation: 1, Seq: 1})
		d.add(cell{Field: fieldName, Generation: 1, Seq: 1, Value: []byte("laptop")})
		d.add(cell{Field: fieldOff + "#1", Rank: 1, Seq: 2, Value: []byte(offDisabled)})
		f.Add(d.encode())
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		s := withPool(t, openReplica(t, 0), "10.0.0.0/24")
		if s.Submit(t.Context(), func(t *crdt.Tx) error { return putDroppedValue(t, bytes.Clone(value)) }) != nil {
			return
		}
		for _, c := range must(s.Conflicts()) {
			if text := strings.Join(c.Changes, "") + c.Name + c.Field; !model.IsPrintable(text) {
				t.Errorf("%q", text)
			}
			_, _ = s.ResolveConflict(t.Context(), c.ID, true)
		}
	})
}

func TestIncludes(t *testing.T) {
	c := newCrew(t, 2)
	a, b := c.all[0], c.all[1]
	want := func(when string, ab, ba bool) {
		t.Helper()
		if a.Includes(b.Digest()) != ab || b.Includes(a.Digest()) != ba {
			t.Errorf("%s: %v and %v", when, a.Includes(b.Digest()), b.Includes(a.Digest()))
		}
	}
	want("equal", true, true)
	add(t, a, "laptop", testKey(0))
	want("after a write", true, false)
	check(t, goOffline(a))
	want("after an epoch", false, false)
	converge(t, a, b)
	want("after an exchange", true, true)
	if a.Includes(nil) || a.Includes([]byte("malformed")) {
		t.Error("an empty or malformed digest is included")
	}
}
