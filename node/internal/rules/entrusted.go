package rules

import (
	"maps"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// An administrator can entrust operators with the devices of some groups; see model.SettingOperatorGroups. An operator
// may hold the key of each device that they have made or rekeyed. So the trust covers a person only while all that the
// rules give to that person comes from entrusted groups.

// groupsBeyond returns the groups of p that a rule names, and that are not entrusted.
func (n NamedEnds) groupsBeyond(entrusted []string, p model.Person) []string {
	return slices.DeleteFunc(slices.Clone(p.Groups), func(g string) bool {
		return !n.groups[g] || slices.Contains(entrusted, g)
	})
}

// groupPrivilege returns why the groups of a person keep operators from making the person's devices, or "" if they do
// not. Once a rule names any group, every person outside the entrusted groups counts, because the person may join that
// group later, and a directory does not ask an administrator first.
func (p *Privileges) groupPrivilege(id string) (reason string, err error) {
	if len(p.Named.groups) == 0 {
		return "", nil
	}
	if len(p.Entrusted) == 0 {
		return ownerIsNamed, nil
	}
	people, err := p.People()
	if err != nil {
		return "", err
	}
	if !people[id].IsInAny(p.Entrusted) {
		return "the owner is in no group of the setting " + model.SettingOperatorGroups, nil
	}
	if beyond := p.Named.groupsBeyond(p.Entrusted, people[id]); len(beyond) > 0 {
		return "the owner is also in " + DescribeGroup(beyond[0]).Selector + ", which a rule names", nil
	}
	return "", nil
}

const ownerIsNamed = "it may not choose this owner, because rules give access by user or group"

// EntrustedPeople returns the members of the entrusted groups for whom the role may make devices.
func (p *Privileges) EntrustedPeople() (model.People, error) {
	people, err := p.People()
	if err != nil {
		return nil, err
	}
	entrusted := model.People{}
	for id, person := range people {
		if !person.IsInAny(p.Entrusted) {
			continue
		}
		reason, err := p.ownerPrivilege(id)
		if err != nil {
			return nil, err
		}
		if reason == "" {
			entrusted[id] = person
		}
	}
	return entrusted, nil
}

// CheckTrustHolds returns an error if a change gives the access of a group that is not entrusted to a device whose owner
// or key an operator has chosen. That happens if its owner joins such a group, or if a first rule names the group.
func CheckTrustHolds(before, after State, entrusted []string, devices func() []*model.DeviceRecord) error {
	was, is := before.NamedEnds(), after.NamedEnds()
	if maps.Equal(was.groups, is.groups) && same(before.People, after.People) {
		return nil
	}
	gained := map[string]string{} // a group, by the ID of a person
	for id, p := range after.People {
		had := was.groupsBeyond(entrusted, before.People[id])
		for _, g := range is.groupsBeyond(entrusted, p) {
			if !slices.Contains(had, g) {
				gained[id] = g
			}
		}
	}
	if len(gained) == 0 {
		return nil
	}
	var group string
	var names []string
	for _, d := range devices() {
		if g := gained[d.OwnerID]; g != "" && d.SetByOperator {
			group = g
			names = append(names, d.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return fault.Errorf(fault.Invalid, "an operator may hold their keys: replace these devices, or add --force",
		"%s is not entrusted to operators, and an operator has chosen the tags, owner or key of %s",
		DescribeGroup(group).Selector, api.NameFew(names))
}
