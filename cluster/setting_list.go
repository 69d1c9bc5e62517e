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
type listSetting struct {
	split     func(value string) []string
	separator string
	key       func(entry string) string // says what an entry is about
	// stricter orders two entries with one key, the stricter first. If it is nil, the later write wins, and the other
	// write is listed as a conflict.
	stricter func(a, b string) int
	// unordered means that all entries have one position, and so are sorted by key. No entry is then written again
	// because it has moved.
	unordered bool
}

var listSettings = map[string]listSetting{
	settingDNSRecords:        {split: strings.Fields, separator: " ", key: recordKey, stricter: strings.Compare, unordered: true},
	model.SettingPreferences: {split: model.SplitList, separator: ", ", key: model.TagOfEntry},
	model.SettingRequireLogin: {
		split:     model.SelectorItems,
		separator: " ",
		key:       model.RequirementKey,
		stricter:  model.CompareLifetimes,
	},
	model.SettingTagRoles: {
		split:     model.SplitList,
		separator: ",",
		key:       model.TagOfEntry,
		stricter:  compareTagRoles,
		unordered: true,
	},
	model.SettingOperatorGroups: {split: model.SelectorItems, separator: " ", key: strings.Clone, unordered: true},
	model.SettingFlowLogRoles:   {split: model.SplitList, separator: ",", key: strings.Clone, unordered: true},
	model.SettingTOTPRoles:      {split: model.SplitList, separator: ",", key: strings.Clone, unordered: true},
	model.SettingDownloadLimits: {
		split:     model.SplitList,
		separator: ",",
		key:       model.TagOfEntry,
		stricter:  compareTagLimits,
		unordered: true,
	},
	model.SettingUploadLimits: {
		split:     model.SplitList,
		separator: ",",
		key:       model.TagOfEntry,
		stricter:  compareTagLimits,
		unordered: true,
	},
	model.SettingVirtualAddresses: {split: model.SplitList, separator: ",", key: virtualKey, unordered: true},
	settingFormerVirtual:          {split: strings.Fields, separator: " ", key: strings.Clone},
	settingDefaultDevices:         defaultVerdict,
	settingDefaultNetworks:        defaultVerdict,
}

// defaultVerdict is a list of one entry, of which "allow" is the least strict.
var defaultVerdict = listSetting{
	split: strings.Fields,
	key:   func(string) string { return "" },
	stricter: func(a, b string) int {
		return strings.Compare(flagText(a == string(model.Allow)), flagText(b == string(model.Allow)))
	},
}

// NormalSetting returns the value that a setting has after the given value was written.
func NormalSetting(name, value string) string {
	if l, ok := listSettings[name]; ok {
		return strings.Join(l.texts(value), l.separator)
	}
	return value
}

// texts returns the entries of a value, in the order that they have once they are stored.
func (l listSetting) texts(value string) []string {
	all := l.split(value)
	if l.unordered {
		slices.SortFunc(all, func(a, b string) int { return strings.Compare(l.key(a), l.key(b)) })
	}
	return slices.Compact(all)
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
		all = append(all, listEntry{position, l.key(text), text, c})
	}
	slices.SortStableFunc(all, func(a, b listEntry) int {
		if a.key != b.key {
			return strings.Compare(a.key, b.key)
		} else if l.stricter != nil {
			return l.stricter(a.text, b.text)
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
	return strings.Join(texts, l.separator)
}

// put writes the entries that differ from the stored entries, or that have moved behind a later entry.
func (l listSetting) put(t *tx, r ref, value string) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	list, lost := l.entries(e)
	var elements []string
	var last listEntry
	for _, text := range l.texts(value) {
		next := listEntry{position: last.position + 1, key: l.key(text), text: text}
		i := slices.IndexFunc(list, func(old listEntry) bool { return old.key == next.key })
		if l.unordered {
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

// listConflicts returns the entries of lists that a concurrent write of another entry with the same key has put out of
// effect.
func listConflicts(s source) (all []Conflict, err error) {
	for name, l := range listSettings {
		r := settingRef(name)
		e, err := s.Entity(r)
		if err != nil {
			return nil, err
		}
		list, lost := l.entries(e)
		for _, other := range lost {
			stands := list[slices.IndexFunc(list, func(entry listEntry) bool { return entry.key == other.key })]
			if l.stricter != nil || stands.text == other.text {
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
