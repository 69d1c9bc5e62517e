package cluster

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"gatemesh/cluster/model"
)

// A listSetting is a setting whose value is a list that merges by entry. The field "value" is a set (see package crdt).
// Each element consists of an entry's position in the list, a space, and the entry. Concurrent writes can leave several
// entries with one key.
//
// A list with Merge.Since may also have entries in a plain cell "value". That is all that older gateways read, so it is
// written until all are updated. The next write moves its entries into the set.
type listSetting struct{ model.Merge }

// listOf returns how a setting merges, and whether that is by entry.
func listOf(name string) (listSetting, bool) {
	m := model.SettingNamed(name).Merge
	return listSetting{m}, m.IsList()
}

// listValue returns the value of a setting that merges by entry.
func listValue(name string, e *entity) string {
	l, _ := listOf(name)
	return l.value(e)
}

// listEntry is a stored entry of a listSetting.
type listEntry struct {
	position  uint64
	key, text string
	cell      *cell
}

func (a listEntry) compare(b listEntry) int {
	return cmp.Or(cmp.Compare(a.position, b.position), strings.Compare(a.key, b.key))
}

// entryText returns the entry that a cell of a listSetting adds or removes.
func entryText(c *cell) string {
	_, text, _ := strings.Cut(string(c.Value), " ")
	return text
}

// entries returns the entries that are in effect, in order, and the entries that have lost to another entry with their
// key.
func (l listSetting) entries(e *entity) (list, lost []listEntry) {
	var all []listEntry
	for c := range e.Additions(fieldValue) {
		number, text, _ := strings.Cut(string(c.Value), " ")
		position, _ := strconv.ParseUint(number, 10, 63)
		all = append(all, listEntry{position, l.Key(text), text, c})
	}
	if plain := e.Get(fieldValue); plain != nil && l.Since > 0 {
		for _, text := range l.Split(string(plain.Value)) {
			all = append(all, listEntry{0, l.Key(text), text, plain})
		}
	}
	slices.SortStableFunc(all, func(a, b listEntry) int {
		if a.key != b.key {
			return strings.Compare(a.key, b.key)
		} else if l.Stricter != nil {
			return l.Stricter(a.text, b.text)
		}
		return b.cell.Stamp.Compare(a.cell.Stamp)
	})
	for i, entry := range all {
		if i > 0 && entry.key == all[i-1].key {
			lost = append(lost, entry)
		} else {
			list = append(list, entry)
		}
	}
	slices.SortFunc(list, listEntry.compare)
	return list, lost
}

// value returns the value of the setting, which is empty if the list is empty.
func (l listSetting) value(e *entity) string {
	list, _ := l.entries(e)
	texts := make([]string, len(list))
	for i, entry := range list {
		texts[i] = entry.text
	}
	return strings.Join(texts, l.Separator)
}

// put writes the entries that differ from the stored entries, or that have moved behind a later entry.
func (l listSetting) put(t *tx, r ref, value string) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	if l.Since > 0 {
		if done, err := l.putPlain(t, r, value); done || err != nil {
			return err
		}
	}

	list, lost := l.entries(e)
	var elements []string
	var last listEntry
	for _, text := range l.Entries(value) {
		next := listEntry{position: last.position + 1, key: l.Key(text), text: text}
		i := slices.IndexFunc(list, func(old listEntry) bool { return old.key == next.key })
		if l.Unordered {
			next.position = 0
		} else if i >= 0 && last.compare(list[i]) < 0 {
			next.position = list[i].position
		}
		for _, other := range lost { // an unchanged entry keeps its conflicts
			if other.key == next.key && list[i].text == text {
				elements = append(elements, string(other.cell.Value))
			}
		}
		elements, last = append(elements, strconv.FormatUint(next.position, 10)+" "+text), next
	}
	return t.PutElements(r, fieldValue, elements...)
}

// putPlain writes the plain cell of a list with Merge.Since, and reports whether nothing is left to write. The transaction
// must have read the setting.
func (l listSetting) putPlain(t *tx, r ref, value string) (done bool, err error) {
	value = l.Normal(value)
	if l.value(t.Stored(r)) == value {
		return true, nil
	}

	updated, err := t.allUnderstand(l.Since)
	if err != nil {
		return false, err
	}

	if !updated {
		return true, t.Put(r, fieldValue, []byte(value))
	}
	return false, t.PutChanged(r, map[string][]byte{fieldValue: nil})
}

// listConflicts returns the entries of lists that a concurrent write of another entry with the same key has put out of
// effect.
func listConflicts(s source) (all []Conflict, err error) {
	for _, setting := range slices.Concat(model.AdminSettings, model.OtherSettings) {
		l, isList := listOf(setting.Name)
		if !isList {
			continue
		}

		r := settingRef(setting.Name)
		e, err := s.Entity(r)
		if err != nil {
			return nil, err
		}
		list, lost := l.entries(e)
		for _, other := range lost {
			stands := list[slices.IndexFunc(list, func(entry listEntry) bool { return entry.key == other.key })]
			if l.Stricter != nil || stands.text == other.text {
				continue
			}
			all = append(all, Conflict{
				ID:      derivedID(Overwritten, string(r)+string(other.cell.Raw)),
				Reason:  Overwritten,
				Ref:     publicRef(r),
				Field:   fieldValue,
				Stands:  sideOf(r, stands.cell),
				Other:   sideOf(r, other.cell),
				order:   other.cell.Stamp,
				entries: []listEntry{stands, other},
			})
		}
	}
	return all, nil
}

// resolveEntries resolves a conflict from listConflicts. The chosen entry is added again, so that it stays even if
// another gateway chooses the other entry at the same time.
func (t *tx) resolveEntries(c Conflict, other bool) error {
	r := settingRef(c.Ref.ID)
	chosen, rejected := c.entries[0].cell, c.entries[1].cell
	if other {
		chosen, rejected = rejected, chosen
	}
	if err := t.Remove(r, fieldValue, string(rejected.Value)); err != nil {
		return err
	}
	return t.Add(r, fieldValue, string(chosen.Value))
}

// settingText formats a cell of the field "value" of a setting.
func settingText(c *cell) string {
	if c.InSet() {
		return entryText(c)
	}
	return string(c.Value)
}

// changes returns the change of the list for the audit log. Of a list that is too long for a record, or that has no
// setting of its own in commands, it shows only the entries that differ.
func (l listSetting) changes(name string, was, is *entity) []FieldChange {
	before, after := l.value(was), l.value(is)
	if before == after {
		return nil
	}

	_, isAdminSetting := model.FindAdminSetting(name)
	if isAdminSetting && max(len(before), len(after)) <= maxAuditText {
		return []FieldChange{{fieldValue, before, after}}
	}

	only := func(in, other string) string {
		others := slices.Sorted(slices.Values(l.Split(other)))
		isCommon := func(entry string) bool { return containsSorted(others, entry) }
		return strings.Join(slices.DeleteFunc(l.Split(in), isCommon), l.Separator)
	}
	return []FieldChange{{fieldValue, only(before, after), only(after, before)}}
}
