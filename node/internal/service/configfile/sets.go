package configfile

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/prefixmap"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
)

// configSets returns the sets for a configuration document. The result is not nil.
func (s *Service) configSets(ctx context.Context) ([]api.NewSet, error) {
	sets, err := s.cfg.Rulebook.ListSets(ctx)
	all := make([]api.NewSet, len(sets))
	for i, set := range sets {
		all[i] = set.NewSet
	}
	return all, err
}

// writeSets writes a document's sets. The members are one field, so they are replaced even with Merge.
func (s *Service) writeSets(ctx context.Context, w cluster.Writer, a *configRequest) error {
	if a.Config.Sets == nil {
		return nil
	}
	c, err := s.cfg.Rulebook.Current()
	if err != nil {
		return err
	}
	if err := s.store.RenewMarks(a.marks); err != nil { // they must be no older than the sets
		return err
	}
	var edits []model.SetEdit
	for _, set := range a.Config.Sets {
		want, err := rules.ParseSet(set)
		if err != nil {
			return err
		}
		if set.Members == nil {
			return fault.Errorf(fault.Invalid, "list addresses or prefixes", "set %q lacks its members", set.Name)
		}
		edits = append(edits, c.Sets.Edit(set.Name, a.keepSet(set.Name, c.Sets[set.Name], want)))
	}
	if !a.Merge {
		listed := indexByName(a.Config.Sets, setName)
		a.marks.AgreeWithSets(slices.Collect(maps.Keys(listed)))
		for _, name := range slices.Sorted(maps.Keys(c.Sets)) {
			if _, ok := listed[name]; !ok {
				a.removedSets = append(a.removedSets, name)
				edits = append(edits, c.Sets.Edit(name, nil))
			}
		}
	}
	if err := checkRemovals(a, "sets", a.removedSets); err != nil {
		return err
	}
	if err := rules.CheckSetLimits(c.Sets, edits); err != nil {
		return err
	}
	if err := s.checkAllocated(w, a, edits); err != nil {
		return err
	}
	return w.ChangeSets(ctx, edits)
}

// checkAllocated refuses a new member that has an address which the same document has just had allocated. The allocator
// avoids only the members that are stored.
func (s *Service) checkAllocated(w cluster.Writer, a *configRequest, edits []model.SetEdit) error {
	pool, err := s.store.PoolInUse()
	if err != nil {
		return err
	}
	var added prefixmap.Map[string]
	isAny := false
	for _, edit := range edits {
		for _, member := range edit.Add {
			// A member that covers the pool means all devices.
			if slices.ContainsFunc(pool.All(), func(p netip.Prefix) bool { return p.Overlaps(member) && p.Bits() < member.Bits() }) {
				added.Insert(member, edit.Name)
				isAny = true
			}
		}
	}
	if !isAny {
		return nil
	}
	chosen := map[netip.Addr]bool{}
	for _, d := range a.Config.Devices {
		for _, text := range d.Addresses {
			address, _ := netip.ParseAddr(text) // the devices' section has been checked
			chosen[address] = true
		}
	}
	o, err := w.Outcome()
	if err != nil {
		return err
	}
	for _, d := range o.Devices {
		if d.Before != nil || d.After == nil {
			continue
		}
		for _, address := range d.After.Addresses {
			if set, isMember := added.Lookup(address); isMember && !chosen[address] {
				return fault.Errorf(fault.Invalid, "apply the set before you add the device, or give the device its addresses",
					"device %q would be allocated %s, which the file adds to the set %q", d.After.Name, address, set)
			}
		}
	}
	return nil
}

// keepSet returns the members of a set after the apply. A member of the document is left out if it would bring back an
// address that was removed by hand. The present members within it stay in its place.
func (a *configRequest) keepSet(name string, have, want []netip.Prefix) (members []netip.Prefix) {
	refused := a.marks.RefusedMembers(name, have, want)
	if len(refused) == 0 {
		return want
	}
	for _, p := range want {
		if !slices.Contains(refused, p) {
			members = append(members, p)
		}
	}
	for _, p := range have {
		if slices.ContainsFunc(refused, p.Overlaps) {
			members = append(members, p)
		}
	}
	reason := "does not get " + api.NameFew(model.MemberTexts(refused)) +
		", because it was narrowed by hand; write that into the file, or undo it with `gatemesh rule set add`"
	a.unresolved = append(a.unresolved, unresolved("set "+name, reason))
	return members
}

// checkSets refuses a new rule for a set that neither the cluster nor the document has.
func (a *configRequest) checkSets(p *rules.Plan, r model.Rule) error {
	for _, end := range []model.Selector{r.From, r.To} {
		isListed := func(set api.NewSet) bool { return set.Name == end.Name }
		if end.Kind != model.SelectSet || slices.ContainsFunc(a.Config.Sets, isListed) {
			continue
		}
		if err := p.CheckExists(end, ""); err != nil {
			return err
		}
	}
	return nil
}

// addSet lists all members that a set loses or gains.
func (d *differ) addSet(c cluster.ObjectChange) {
	edit := d.compiled.Sets.Edit(c.Name, d.sets[c.Name])
	change := api.ConfigChange{What: c.Change, Object: c.Object}
	if len(edit.Remove) > 0 && c.Change != api.Removed {
		change.Fields = append(change.Fields, "loses "+strings.Join(model.MemberTexts(edit.Remove), " "))
	}
	if len(edit.Add) > 0 {
		change.Fields = append(change.Fields, "gets "+strings.Join(model.MemberTexts(edit.Add), " "))
	}
	d.changes = append(d.changes, change)
}
