package model

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// A Setting declares one setting of the cluster. All that the store, the audit log, configuration files and diagnostics
// do with a setting follows from it. A backup restores every setting.
type Setting struct {
	Name string

	// These are for the AdminSettings.
	Default string             // value while it is not set
	Empty   string             // word that stands for the empty value in commands; "" if there is no such word
	Meaning string             // one line for help texts
	Parse   func(string) error // returns why a value is malformed

	// Each of these must be given; see [Setting.Lacks].
	Merge      Merge
	Protection Protection // which values allow more than others; Unprotected if none does
	Effect     Effect
	Privacy    Privacy

	// KeptIfOmitted says that a configuration file which omits the setting never resets it, whatever the Protection says.
	KeptIfOmitted bool
}

// Merge says what becomes of concurrent writes of a setting. It is LastWrite, or describes a list that merges by entry.
type Merge struct {
	Split     func(value string) []string
	Separator string
	Key       func(entry string) string // says what an entry is about
	// Stricter orders two entries with one key, the stricter first. If it is nil, the later write wins, and the other
	// write is listed as a conflict.
	Stricter func(a, b string) int
	// Unordered means that the entries are sorted by key. No entry is then written again because it has moved.
	Unordered bool
	// Limit is the number of entries beyond which no change may lengthen the list; 0: none. A merge may exceed it.
	Limit int
	// Since is the data format before which the whole list was one value; 0: it never was.
	Since int

	lastWrite bool
}

// LastWrite is the Merge of a setting that is one value. The later write wins, and the other is listed as a conflict.
var LastWrite = Merge{lastWrite: true}

// IsList reports whether the setting merges by entry.
func (m Merge) IsList() bool { return m.Split != nil }

// Entries returns the entries of a list's value, in the order that they have once they are stored.
func (m Merge) Entries(value string) []string {
	all := m.Split(value)
	if m.Unordered {
		slices.SortFunc(all, func(a, b string) int { return strings.Compare(m.Key(a), m.Key(b)) })
	}
	return slices.Compact(all)
}

// Normal returns the value that a setting has after the given value was written.
func (m Merge) Normal(value string) string {
	if !m.IsList() {
		return value
	}
	return strings.Join(m.Entries(value), m.Separator)
}

// Effect says whether a gateway that misses a change of a setting may allow access that was revoked.
type Effect int

// The effects.
const (
	RevokesNothing Effect = iota + 1
	Revokes               // any change of a single value does; in a list, what the Protection calls a tightening
)

// Privacy says what the audit log, conflicts and diagnostics show of a setting's value.
type Privacy int

// The degrees of privacy.
const (
	Public     Privacy = iota + 1
	NamesHosts         // public, but diagnostics replace the names of hosts in it
	Summarized         // its first line is a summary for the audit log; the rest has secrets
	Secret
)

// Lacks returns the names of the parts that a declaration must have, and does not.
func (s Setting) Lacks() (parts []string) {
	if s.Merge.IsList() == s.Merge.lastWrite {
		parts = append(parts, "Merge")
	}
	if s.Protection.Name == "" {
		parts = append(parts, "Protection")
	}
	if s.Effect == 0 {
		parts = append(parts, "Effect")
	}
	if s.Privacy == 0 {
		parts = append(parts, "Privacy")
	}
	return parts
}

// Check returns why a value is invalid for one of the AdminSettings.
func (s Setting) Check(value string) error { return s.CheckChange("", value) }

// CheckChange is like Check, given the present value. A list that a merge has left beyond its limit can be changed, as
// long as it does not grow.
func (s Setting) CheckChange(have, want string) error {
	if s.Merge.Limit > 0 {
		if n := len(s.Merge.Split(want)); n > max(s.Merge.Limit, len(s.Merge.Split(have))) {
			return fmt.Errorf("has %w", errTooManyEntries(n, s.Merge.Limit))
		}
	}
	return s.Parse(want)
}

func errTooManyEntries(n, limit int) error {
	return fmt.Errorf("too many entries: %d, the limit is %d", n, limit)
}

// IsProtected reports whether some values of the setting allow more than others.
func (s Setting) IsProtected() bool { return s.Protection.loosens != nil }

// Protects reports whether a change from value to the default may loosen a protection or shorten a retention.
func (s Setting) Protects(value string) bool {
	if s.KeptIfOmitted {
		return value != s.Default
	}
	return s.IsProtected() && s.Protection.Loosened(value, s.Default) != nil
}

var adminSettings, otherSettings = settingsByName(AdminSettings), settingsByName(OtherSettings)

func settingsByName(all []Setting) map[string]*Setting {
	byName := map[string]*Setting{}
	for i := range all {
		byName[all[i].Name] = &all[i]
	}
	return byName
}

// FindAdminSetting returns one of the AdminSettings, and whether there is one with that name.
func FindAdminSetting(name string) (Setting, bool) {
	s, ok := adminSettings[name]
	return *cmp.Or(s, &Setting{}), ok
}

// unknownSetting stands for the settings of newer versions.
var unknownSetting = Setting{Merge: LastWrite, Protection: Unprotected, Effect: RevokesNothing, Privacy: Secret}

// SettingNamed returns the declaration of any setting, which must not be modified. That of an unknown setting has no
// name, and is secret.
func SettingNamed(name string) *Setting {
	if strings.HasPrefix(name, AlertPrefix) {
		name = AlertPrefix
	}
	return cmp.Or(adminSettings[name], otherSettings[name], &unknownSetting)
}

// byWord is the Merge of a list of words.
var byWord = Merge{Split: SplitList, Separator: ",", Key: strings.Clone, Unordered: true}

// byTag returns the Merge of a list of entries such as TAG=VALUE.
func byTag(stricter func(a, b string) int, limit int) Merge {
	return Merge{Split: SplitList, Separator: ",", Key: TagOfEntry, Stricter: stricter, Unordered: true, Limit: limit}
}

// denyWins is the Merge of a default of the rules: a list of one entry, of which Allow is the least strict.
var denyWins = Merge{
	Split:    strings.Fields,
	Key:      func(string) string { return "" },
	Stricter: lastIf(func(verdict string) bool { return verdict == string(Allow) }),
}

// compareTagRoles orders two entries of SettingTagRoles, an entry for administrators alone first.
var compareTagRoles = lastIf(func(entry string) bool { return admitsOperators("", entry) })

// lastIf returns an order in which the entries that satisfy a condition come last.
func lastIf(condition func(entry string) bool) func(a, b string) int {
	rank := func(entry string) int {
		if condition(entry) {
			return 1
		}
		return 0
	}
	return func(a, b string) int { return cmp.Compare(rank(a), rank(b)) }
}

// compareTagLimits orders two entries for one tag, the lower speed first and an invalid speed last.
func compareTagLimits(a, b string) int {
	speed := func(entry string) Speed {
		_, text, _ := strings.Cut(entry, "=")
		s, _ := ParseSpeed(text)
		return cmp.Or(s, math.MaxUint64)
	}
	return cmp.Or(cmp.Compare(speed(a), speed(b)), strings.Compare(a, b))
}

// virtualKey is the key of an entry of SettingVirtualAddresses.
func virtualKey(entry string) string {
	v, err := ParseVirtualAddress(entry)
	if err != nil {
		return entry
	}
	return v.Addr().String()
}

// DNSRecordKey is the key of an entry of SettingDNSRecords.
func DNSRecordKey(entry string) string {
	r, err := ParseDNSRecord(entry)
	if err != nil {
		return entry
	}
	return r.Key()
}
