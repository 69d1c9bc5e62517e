package rules

import (
	"slices"

	"gatemesh/cluster/model"
)

// An administrator can entrust operators with the devices of some groups; see model.SettingOperatorGroups. An operator
// may hold the key of each device that they have made or rekeyed. So the trust covers a person only while all that the
// rules give to that person comes from entrusted groups. The person can get more later, and a directory asks nobody
// first. So such a device is marked, and rules for other groups or for the person do not select it; see
// [State.attributesOf].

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
	if len(p.Compiled.Entrusted) == 0 {
		return ownerIsNamed, nil
	}
	people, err := p.People()
	if err != nil {
		return "", err
	}
	if !people[id].IsInAny(p.Compiled.Entrusted) {
		return "the owner is in no group of the setting " + model.SettingOperatorGroups, nil
	}
	if beyond := p.Named.groupsBeyond(p.Compiled.Entrusted, people[id]); len(beyond) > 0 {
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
		if !person.IsInAny(p.Compiled.Entrusted) {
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

func (c *Compiled) limited() (names []string) {
	var named *NamedEnds // most clusters have no entrusted device
	for id, p := range c.People {
		devices := c.selectable.byAttribute.Get(ownedBy(id, true))
		if devices.Len() == 0 || p.Disabled {
			continue
		}
		if named == nil {
			named = new(c.NamedEnds())
		}
		if !named.people[id] && len(named.groupsBeyond(c.Entrusted, p)) == 0 {
			continue
		}
		for key := range devices.All() {
			names = append(names, c.selectable.byKey.Get(key).Name)
		}
	}
	slices.Sort(names)
	return names
}

// HintLimited says how a device in [Compiled.Limited] gets all access of its owner.
func HintLimited(device string) string {
	return "its owner can get a new file on the web page, or an administrator can run `gatemesh device rekey " + device +
		"`; a device that has enrolled must be removed and enrol again"
}
