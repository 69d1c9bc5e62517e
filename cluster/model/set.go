package model

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// KindSet is the Ref.Kind of a named set of addresses and prefixes. The ID is the name.
const KindSet = "set"

// Limits of the sets.
const (
	MaxSetMembers   = 500    // of one set
	MaxMembersOfAll = 10_000 // of all sets together
)

// Sets holds the sorted members of the named sets. A set without members has no entry.
type Sets map[string][]netip.Prefix

// MemberProtection protects a set. The value lists the members.
var MemberProtection = listProtection("members", isAdded)

// Expand returns a prefix selector for each member of the set that end names, with the ports of end. Any other selector
// is returned as it is. A rule allows what rules for the expanded ends would allow.
func (all Sets) Expand(end Selector) []Selector {
	if end.Kind != SelectSet {
		return []Selector{end}
	}
	members := make([]Selector, len(all[end.Name]))
	for i, p := range all[end.Name] {
		members[i] = Selector{Kind: SelectPrefix, Prefix: p, Ports: end.Ports}
	}
	return members
}

// Prefixes returns the prefix that a selector names, or the members of its set. The slice is shared.
func (all Sets) Prefixes(end Selector) []netip.Prefix {
	switch end.Kind {
	case SelectPrefix:
		return []netip.Prefix{end.Prefix}
	case SelectSet:
		return all[end.Name]
	default:
		return nil
	}
}

// CheckSetName returns an error unless a set can have the name.
func CheckSetName(name string) error {
	if isPorts(name) { // set:tcp is the device "set" with its ports
		return fmt.Errorf("a set cannot be called %.63q, which has another meaning in rules", name)
	}
	return CheckName(name)
}

func isPorts(text string) bool {
	_, err := parsePorts(text)
	return err == nil
}

// ParseMembers reads addresses and prefixes. The result is sorted, and has no duplicates.
func ParseMembers(texts []string) ([]netip.Prefix, error) {
	var all []netip.Prefix
	for _, text := range texts {
		member, ok, err := parseAddressSelector(text)
		if !ok {
			return nil, fmt.Errorf("%.80q is neither an address nor a prefix", text)
		}
		if err != nil {
			return nil, fmt.Errorf("%q: %w", text, err)
		}
		all = append(all, member.Prefix)
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all), nil
}

// MemberTexts returns prefixes as they are written in rules. The result is not nil.
func MemberTexts(members []netip.Prefix) []string {
	texts := make([]string, len(members))
	for i, p := range members {
		texts[i] = strings.TrimSuffix(p.String(), fmt.Sprint("/", p.Addr().BitLen()))
	}
	return texts
}

// SetEdit is a change of one set.
type SetEdit struct {
	Name        string
	Add, Remove []netip.Prefix
}

// Edit returns the change that gives a set exactly the members in want.
func (all Sets) Edit(name string, want []netip.Prefix) SetEdit {
	have := all[name]
	return SetEdit{
		Name:   name,
		Add:    filter(want, func(p netip.Prefix) bool { return !slices.Contains(have, p) }),
		Remove: filter(have, func(p netip.Prefix) bool { return !slices.Contains(want, p) }),
	}
}
