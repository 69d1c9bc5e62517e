package rules

import (
	"maps"
	"net/netip"
	"slices"

	"go4.org/netipx"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// A set is one end of a rule in the filter, however many members it has. Code that asks about the prefix of an end asks
// about each member instead; see [model.Sets.Expand].

// DescribeSets returns the sets that have members or that a rule names, sorted by name. The result is not nil.
func DescribeSets(b model.Rulebook) []api.AddressSet {
	users := map[string][]string{}
	for name := range b.Sets {
		users[name] = []string{}
	}
	for _, r := range slices.Concat(b.Rules, b.Expectations) {
		for _, end := range []model.Selector{r.From, r.To} {
			if end.Kind == model.SelectSet && !r.Expired && !slices.Contains(users[end.Name], r.ID) {
				users[end.Name] = append(users[end.Name], r.ID)
			}
		}
	}
	all := []api.AddressSet{}
	for _, name := range slices.Sorted(maps.Keys(users)) {
		set := api.NewSet{Name: name, Members: model.MemberTexts(b.Sets[name])}
		all = append(all, api.AddressSet{NewSet: set, Rules: users[name]})
	}
	return all
}

// ParseSet checks the name of a set, and returns its members.
func ParseSet(set api.NewSet) ([]netip.Prefix, error) {
	if err := model.CheckSetName(set.Name); err != nil {
		return nil, fault.Errorf(fault.Invalid, "choose another name", "set: %v", err)
	}
	if len(set.Members) > model.MaxMembersOfAll {
		return nil, errLargeSet(set.Name)
	}
	members, err := model.ParseMembers(set.Members)
	if err != nil {
		return nil, fault.Errorf(fault.Invalid, "write it like 10.0.0.5, 10.0.0.0/24 or fd00::5", "set %q: %v", set.Name, err)
	}
	return members, nil
}

func errLargeSet(name string) error {
	return fault.Errorf(fault.Invalid, "use prefixes, or a further set", "set %q would have more than %d members",
		name, model.MaxSetMembers)
}

// CheckSetLimits refuses edits that enlarge the sets beyond their limits. After a split they may be beyond them already.
func CheckSetLimits(sets model.Sets, edits []model.SetEdit) error {
	for _, edit := range edits {
		n := len(edit.Add) - len(edit.Remove)
		if n > 0 && len(sets[edit.Name])+n > model.MaxSetMembers {
			return errLargeSet(edit.Name)
		}
	}
	return CheckMembersOfAll(sets, edits)
}

// CheckMembersOfAll is like CheckSetLimits, but checks only the limit of all sets together.
func CheckMembersOfAll(sets model.Sets, edits []model.SetEdit) error {
	growth := 0
	for _, edit := range edits {
		growth += len(edit.Add) - len(edit.Remove)
	}
	if growth > 0 && len(allPrefixes(sets))+growth > model.MaxMembersOfAll {
		return fault.Errorf(fault.Invalid, "use prefixes", "all sets together have at most %d members", model.MaxMembersOfAll)
	}
	return nil
}

// namedPrefixes returns the prefixes that the ends of a rule name, themselves or by a set.
func (s State) namedPrefixes(r model.Rule) []netip.Prefix {
	return slices.Concat(s.Sets.Prefixes(r.From), s.Sets.Prefixes(r.To))
}

// addressesOfSet returns the addresses that stand for a set in a test: the first of each range in which no verdict can
// change.
func (c *Compiled) addressesOfSet(name string) (all []netip.Addr) {
	for _, r := range c.uniformRanges(c.Sets[name]) {
		all = append(all, r.From())
	}
	return all
}

// uniformRanges divides the members of a set, or all addresses, into ranges in which no verdict can change.
func (c *Compiled) uniformRanges(within []netip.Prefix) []netipx.IPRange {
	addresses := setOf(within)
	bounds := appendSingles(c.prefixes(), slices.Concat(slices.Collect(maps.Values(c.Standbys))...))
	for _, at := range c.Guarded {
		bounds = appendSingles(bounds, []netip.Addr{at.Addr()})
	}
	for _, d := range c.selectable.byKey.All() {
		if slices.ContainsFunc(d.Addresses, addresses.Contains) {
			bounds = appendSingles(bounds, d.Addresses)
		}
	}
	return slices.DeleteFunc(divide(bounds), func(r netipx.IPRange) bool { return !addresses.Contains(r.From()) })
}
