package cluster

import (
	"context"
	"net/netip"
	"slices"
	"strings"

	"go4.org/netipx"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// fieldMembers holds the addresses and prefixes of a named set. The entity is never created or deleted, so all
// concurrent changes of a set merge by member, and the entity is purged after its last member.
const fieldMembers = "members"

var setKind = declare(kind{
	name: model.KindSet,

	noun:        model.KindSet,
	protections: setProtections,
	mayRevoke:   losesMember,
	backup:      &backupRule{missingSet},
	private:     nothingPrivate,

	decidesFlows: true,

	isRevocation: func(_ []byte, c *cell) bool { return c.IsRemoval() },
	idText:       nameID,
	audit:        auditSet,
	removal: &removalRules{
		parts:   func(e *entity) []string { return e.Elements(fieldMembers) },
		confirm: func(t *tx, r ref, members []string) error { return t.Remove(r, fieldMembers, members...) },
		outcome: "removed",
	},
	fields: []field{{name: fieldMembers, flags: public | revokes | crdt.Unbounded | crdt.Churns | lasting}, removedField},
})

func setProtections(_ *tx, _ []byte, e *entity) ([]protected, error) {
	return []protected{{model.MemberProtection, strings.Join(memberTextsOf(e), " ")}}, nil
}

func losesMember(was, is *entity) bool {
	members := is.Elements(fieldMembers)
	return slices.ContainsFunc(was.Elements(fieldMembers), func(m string) bool { return !containsSorted(members, m) })
}

func setRef(name string) ref { return setKind.ref([]byte(name)) }

// memberTextsOf returns the sorted elements of a set, without those that were added again after a removal by hand.
func memberTextsOf(e *entity) []string {
	removed := e.Elements(fieldRemovedParts)
	return slices.DeleteFunc(e.Elements(fieldMembers), func(text string) bool { return containsSorted(removed, text) })
}

// membersOf returns the sorted members of a set.
func membersOf(e *entity) []netip.Prefix { return parseMembers(memberTextsOf(e)) }

// parseMembers returns sorted members. It skips an element with another spelling, which no removal would find.
func parseMembers(elements []string) (all []netip.Prefix) {
	for _, text := range elements {
		if member, err := model.ParseMembers([]string{text}); err == nil && model.MemberTexts(member)[0] == text {
			all = append(all, member...)
		}
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return all
}

// auditSet records the removed and the added members, because a whole set does not fit into a record.
func auditSet(rec *AuditRecord, _ []byte, was, is *entity) {
	before, after := membersOf(was), membersOf(is)
	edit := model.Sets{"": before}.Edit("", after)
	rec.Changes = slices.Concat(
		memberChanges(edit.Remove, func(text string) FieldChange { return FieldChange{fieldMembers, text, ""} }),
		memberChanges(edit.Add, func(text string) FieldChange { return FieldChange{fieldMembers, "", text} }),
	)
	switch {
	case len(rec.Changes) == 0:
		rec.Action = ""
	case len(before) == 0:
		rec.Action = "add"
	case len(after) == 0:
		rec.Action = "remove"
	}
}

// memberChanges spreads members over as many changes as it takes to keep each within maxAuditText.
func memberChanges(members []netip.Prefix, change func(string) FieldChange) (all []FieldChange) {
	texts := model.MemberTexts(members)
	for len(texts) > 0 {
		n := 1
		for n < len(texts) && len(strings.Join(texts[:n+1], " ")) <= maxAuditText {
			n++
		}
		all = append(all, change(strings.Join(texts[:n], " ")))
		texts = texts[n:]
	}
	return all
}

func (v *State) readSets(txn snapshot) (all model.Sets, err error) {
	err = v.each(txn, model.KindSet, func(id []byte, e *entity) error {
		members := membersOf(e)
		if len(members) == 0 || model.CheckSetName(string(id)) != nil {
			return nil
		}
		if all == nil {
			all = model.Sets{}
		}
		all[string(id)] = members
		return nil
	})
	return all, err
}

// membersPerStep keeps a step well below the size of a transaction.
const membersPerStep = 100

// ChangeSets applies edits. It adds before it removes, so that a member which moves to another set keeps its flows.
func (w Writer) ChangeSets(ctx context.Context, edits []model.SetEdit) error {
	var additions, removals []step
	for _, edit := range edits {
		at := setRef(edit.Name)
		for members := range slices.Chunk(model.MemberTexts(edit.Add), membersPerStep) {
			additions = append(additions, func(t *tx) error { return t.addMembers(at, members) })
		}
		for members := range slices.Chunk(model.MemberTexts(edit.Remove), membersPerStep) {
			removals = append(removals, func(t *tx) error { return t.removeMembers(at, members) })
		}
	}
	return w.updateAll(ctx, slices.Concat(additions, removals))
}

func (t *tx) addMembers(set ref, members []string) error {
	for _, member := range members {
		if err := t.Add(set, fieldMembers, member); err != nil {
			return err
		}
	}
	return t.Unlimited(func() error { return t.Remove(set, fieldRemovedParts, members...) })
}

func (t *tx) removeMembers(set ref, members []string) error {
	// Each gateway of a split may have added each member.
	if err := t.Unlimited(func() error { return t.Remove(set, fieldMembers, members...) }); err != nil {
		return err
	}

	if t.isFile {
		return nil
	}
	return t.noteRemoved(set, members...)
}

// RefusedMembers returns the members in "want" that would bring back an address which was removed from a set by hand.
// If there are none, it records that the file agrees with the set's marks.
func (m *Marks) RefusedMembers(name string, have, want []netip.Prefix) []netip.Prefix {
	e := m.byObject[setRef(name)]
	if e == nil {
		return nil
	}
	marks := marksOf(e, model.MemberProtection)
	var b netipx.IPSetBuilder
	for _, mark := range marks {
		member, _ := model.ParseHost(mark.key) // the builder skips an invalid prefix
		b.AddPrefix(member)
	}
	for _, member := range have {
		b.RemovePrefix(member)
	}
	removed, _ := b.IPSet()
	refused := filter(want, removed.OverlapsPrefix)
	if len(refused) == 0 {
		wanted := model.MemberProtection.Entries(strings.Join(model.MemberTexts(want), " "))
		for _, mark := range marks {
			m.agreed = append(m.agreed, agreement{setRef(name), mark, wanted[mark.key]})
		}
	}
	return refused
}

// AgreeWithSets records that a file has no other sets than those with the given names.
func (m *Marks) AgreeWithSets(listed []string) {
	for _, object := range sortedKeys(m.byObject) {
		if name := string(object.ID()); object.Kind() == model.KindSet && !slices.Contains(listed, name) {
			m.RefusedMembers(name, nil, nil)
		}
	}
}
