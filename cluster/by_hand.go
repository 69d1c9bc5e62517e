package cluster

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
)

// A configuration file cannot tell whether it is older than a value in the store. So, as for a removed device (see
// device_return.go), the store records what was done by hand: a transaction that is no apply, and that tightens an entry
// of a [model.Protection], leaves a mark with the entry as it was. The removal of a rule is such a tightening.
//
// A mark is in force while the entry is stricter than the one in the mark. No file may then loosen the entry. The mark
// ends when a write by hand has undone the tightening, or when an applied file has agreed with it.

// kindByHand is the kind that has the marks of one object, in the lasting set fieldByHand. The ID is the object's ref.
// The entity is never created, so it is purged after its last mark. Marks cannot be fields of the object: a rule with an
// unknown field is unreadable, and a removed rule has no fields.
//
// The kind is no feature of a format. An older gateway forwards the marks, and a tightening must not wait for an update.
const kindByHand = "by-hand"

var byHandKind = declareInternal(kind{
	name:      kindByHand,
	flags:     unaudited | unreviewed,
	automatic: true,
	silent:    true,
	fields:    []field{{name: fieldByHand, flags: crdt.Unbounded | lasting}},
})

func marksRef(object ref) ref { return byHandKind.ref([]byte(object)) }

// A mark is an element of fieldByHand.
type mark struct {
	protection string // Protection.Name
	key        string
	before     string // the entry before it was tightened
}

func (m mark) element() string { return m.protection + "\n" + m.key + "\n" + m.before }

// marksOf returns the marks of one protection.
func marksOf(e *entity, p model.Protection) (all []mark) {
	for _, element := range e.Elements(fieldByHand) {
		if parts := strings.SplitN(element, "\n", 3); len(parts) == 3 && parts[0] == p.Name {
			all = append(all, mark{p.Name, parts[1], parts[2]})
		}
	}
	return all
}

// inForce reports whether m is in force, given the present entries.
func (m mark) inForce(p model.Protection, entries map[string]string) bool {
	return p.LoosensEntry(entries[m.key], m.before)
}

// protected is the value of one protection of an object.
type protected struct {
	model.Protection
	value string
}

// protectionsOf calls kind.protections.
func (t *tx) protectionsOf(r ref, e *entity) ([]protected, error) {
	return kindOf(r).protections(t, r.ID(), e)
}

// unprotected implements kind.protections for a kind that a configuration file may change freely, or not at all.
func unprotected(*tx, []byte, *entity) ([]protected, error) { return nil, nil }

func (t *tx) protectionsOfSetting(id []byte, e *entity) ([]protected, error) {
	name := string(id)
	value, isSet := settingValue(name, e)
	if isDefault(name) {
		if isSet {
			return []protected{{model.DefaultProtection, string(value)}}, nil
		}
		unset, err := unsetDefaults(t)
		if name == model.SettingDefaultDevices {
			return []protected{{model.DefaultProtection, string(unset.Devices)}}, err
		}
		return []protected{{model.DefaultProtection, string(unset.Networks)}}, err
	}

	s := model.SettingNamed(name)
	if !s.IsProtected() {
		return nil, nil
	}
	if !isSet {
		return []protected{{s.Protection, s.Default}}, nil
	}
	return []protected{{s.Protection, string(value)}}, nil
}

// followProtections updates the marks of the objects that a transaction has changed. If the transaction applies a file,
// it checks them instead.
func (t *tx) followProtections() error {
	for _, r := range t.Changed() {
		if isDevice(r) && keepsDetails(t.Before(r), t.Stored(r)) {
			continue
		}
		was, err := t.protectionsOf(r, t.Before(r))
		if err != nil {
			return err
		}
		if was == nil {
			continue
		}
		is, err := t.protectionsOf(r, t.Stored(r))
		if err != nil {
			return err
		}
		if len(is) != len(was) { // the object is removed, or a network is replaced by one of the other kind
			if err := t.dropMarksOfRemoved(r); err != nil {
				return err
			}
			continue
		}
		for i, p := range is {
			switch {
			case p.value == was[i].value:
			case t.isFile:
				err = t.checkMarks(r, was[i], p.value)
			default:
				err = t.bookkeeping(r, func() error { return t.putMarks(r, was[i], p.value) })
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// putMarks records a change by hand.
func (t *tx) putMarks(object ref, was protected, value string) error {
	at := marksRef(object)
	e, err := t.Entity(at)
	if err != nil {
		return err
	}
	before, after := was.Entries(was.value), was.Entries(value)
	var undone []string
	for _, m := range marksOf(e, was.Protection) {
		if !m.inForce(was.Protection, after) {
			undone = append(undone, m.element())
		}
	}
	if err := t.Remove(at, fieldByHand, undone...); err != nil {
		return err
	}
	if t.isExpiredRule(object) { // no file adds it
		return nil
	}
	for _, key := range was.Loosened(value, was.value) {
		if err := t.Add(at, fieldByHand, mark{was.Name, key, before[key]}.element()); err != nil {
			return err
		}
	}
	return t.Remove(at, fieldByHand, oldestBeyond(e, fieldByHand, maxMarks)...)
}

// maxMarks limits the marks of one object. Without a file, a mark would stay for each tag that a device has ever had.
const maxMarks = 512

// isExpiredRule reports whether an object was an expired rule before the transaction.
func (t *tx) isExpiredRule(object ref) bool {
	if object.Kind() != model.KindRule {
		return false
	}
	r, ok := decodeRule(model.KindRule, object.ID(), t.Before(object))
	return ok && r.ExpiredAt(crdt.Stamp{Time: t.Time}.WallTime())
}

// checkMarks refuses a file's change of an entry whose mark is in force. The plan has left such entries alone, so the mark
// is newer than the plan.
func (t *tx) checkMarks(object ref, was protected, value string) error {
	if was.Name == model.RestrictingMembership.Name { // only the plan knows which tags and groups restrict
		return nil
	}
	if was.Name == model.MemberProtection.Name { // another member may cover a marked one; see Marks.RefusedMembers
		return nil
	}
	e, err := t.Entity(marksRef(object))
	if err != nil {
		return err
	}
	before, after := was.Entries(was.value), was.Entries(value)
	for _, m := range marksOf(e, was.Protection) {
		if m.inForce(was.Protection, before) && was.LoosensEntry(before[m.key], after[m.key]) {
			return errChangedMeanwhile(object.Kind(), cmp.Or(titleOf(object, t.Stored(object)), publicRef(object).ID))
		}
	}
	return nil
}

// dropMarksOfRemoved drops the marks of an object, unless it is a device that exists or can be restored.
func (t *tx) dropMarksOfRemoved(object ref) error {
	if isDevice(object) {
		device, err := t.Entity(object)
		if err != nil || device.Alive() {
			return err
		}
		record, err := t.Entity(removalKind.ref(object.ID()))
		if err != nil || record.Alive() {
			return err
		}
	}
	if err := t.PutElements(marksRef(object), fieldByHand); !errors.Is(err, crdt.ErrForged) {
		return err
	}
	return nil
}

// Marks is a snapshot of what was tightened by hand, for the plan of one configuration file. It collects the marks with
// which that file agrees. It is not safe for concurrent use.
type Marks struct {
	byObject map[ref]*entity
	agreed   []agreement
}

// An agreement says that a file is at least as strict as a mark's entry.
type agreement struct {
	object ref
	mark
	entry string // in the file
}

// Marks returns the marks of all objects.
func (s *Store) Marks() (*Marks, error) {
	m := &Marks{byObject: map[ref]*entity{}}
	err := s.Each(kindByHand, func(id []byte, e *entity) error {
		object, rest, ok := crdt.CutRef(id)
		if ok && len(rest) == 0 && e.Elements(fieldByHand) != nil {
			m.byObject[object] = e.Clone()
		}
		return nil
	})
	return m, err
}

// RenewMarks reads the marks in m again, and keeps its agreements. It fails if a user has been changed by hand
// meanwhile, because a file's users are completed before the lock is taken.
func (s *Store) RenewMarks(m *Marks) error {
	fresh, err := s.Marks()
	if err != nil {
		return err
	}
	for object, e := range fresh.byObject {
		if object.Kind() != KindUser {
			continue
		}
		if old := m.byObject[object]; old == nil || !slices.Equal(old.Elements(fieldByHand), e.Elements(fieldByHand)) {
			return errChangedMeanwhile(KindUser, publicRef(object).ID)
		}
	}
	m.byObject = fresh.byObject
	return nil
}

func errChangedMeanwhile(kind, name string) error {
	return fault.Errorf(fault.Unavailable, "look at `gatemesh config diff` and apply again",
		"%s %s was changed by hand meanwhile", kind, name)
}

// ObjectMarks are the marks of one object.
type ObjectMarks struct {
	all    *Marks
	object ref
}

// OfSetting returns the marks of one of the AdminSettings.
func (m *Marks) OfSetting(name string) ObjectMarks { return ObjectMarks{m, settingRef(name)} }

// OfDefaults returns the marks of the two defaults of rules.
func (m *Marks) OfDefaults() (devices, networks ObjectMarks) {
	return m.OfSetting(model.SettingDefaultDevices), m.OfSetting(model.SettingDefaultNetworks)
}

// OfUser returns the marks of an existing user.
func (m *Marks) OfUser(name string) ObjectMarks { return ObjectMarks{m, userRef(name)} }

// OfNetwork returns the marks of an existing network.
func (m *Marks) OfNetwork(name string) ObjectMarks { return ObjectMarks{m, networkRef(name)} }

// OfDevice returns the marks of a device, which may be removed.
func (m *Marks) OfDevice(id model.DeviceID) ObjectMarks { return ObjectMarks{m, refOfDevice(id)} }

// IsEmpty reports whether nothing of the object was tightened by hand.
func (o ObjectMarks) IsEmpty() bool { return o.all.byObject[o.object] == nil }

// Keep returns the value that a file gives to a protection: "want", except for the entries of "have" that were tightened
// by hand and that "want" would loosen. It records that the file agrees with the other marks.
func (o ObjectMarks) Keep(p model.Protection, have, want string) string {
	if o.IsEmpty() {
		return want
	}
	present, wanted := p.Entries(have), p.Entries(want)
	var kept []string
	for _, m := range marksOf(o.all.byObject[o.object], p) {
		if m.inForce(p, present) && p.LoosensEntry(present[m.key], wanted[m.key]) {
			kept = append(kept, m.key)
		} else {
			o.all.agreed = append(o.all.agreed, agreement{o.object, m, wanted[m.key]})
		}
	}
	return p.Keeping(have, want, kept)
}

// IsRemovedRule reports whether a rule that does not exist was removed by hand.
func (m *Marks) IsRemovedRule(id string) bool {
	raw, _ := hex.DecodeString(id) // the ID of a model.Rule is valid
	e := m.byObject[crdt.RefOf(model.KindRule, raw)]
	return e != nil && marksOf(e, model.RuleProtection) != nil
}

// AgreeWithRules records that a file has no other rules than those with the given IDs.
func (m *Marks) AgreeWithRules(listed []string) {
	objects := map[ref]bool{}
	for _, id := range listed {
		raw, _ := hex.DecodeString(id) // the ID of a model.Rule is valid
		objects[crdt.RefOf(model.KindRule, raw)] = true
	}
	for _, object := range sortedKeys(m.byObject) {
		if object.Kind() == model.KindRule && !objects[object] {
			ObjectMarks{m, object}.Keep(model.RuleProtection, "", "")
		}
	}
}

// EndMarks ends the marks with which an applied file has agreed. It skips those whose entry has been tightened since.
func (w Writer) EndMarks(ctx context.Context, m *Marks) error {
	byObject := map[ref][]agreement{}
	for _, a := range m.agreed {
		byObject[a.object] = append(byObject[a.object], a)
	}
	return w.updateAll(ctx, stepsFor(sortedKeys(byObject), func(t *tx, object ref) error {
		return t.endMarks(object, byObject[object])
	}))
}

// endMarks is EndMarks for one object.
func (t *tx) endMarks(object ref, agreed []agreement) error {
	e, err := t.Entity(object)
	if err != nil {
		return err
	}
	all, err := t.protectionsOf(object, e)
	if err != nil {
		return err
	}

	var ended []string
	for _, p := range all {
		entries := p.Entries(p.value)
		for _, a := range agreed {
			if a.protection == p.Name && !p.LoosensEntry(entries[a.key], a.entry) {
				ended = append(ended, a.element())
			}
		}
	}
	return t.bookkeeping(object, func() error { return t.Remove(marksRef(object), fieldByHand, ended...) })
}
