package cluster

import (
	"fmt"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// People returns the local users, and the people in directories who have an [Owner] record.
func (s *Store) People() (model.People, error) { return s.State().People() }

// People is like [Store.People].
func (v *State) People() (model.People, error) {
	all := model.People{}
	return all, v.store.View(func(txn snapshot) error {
		err := v.each(txn, KindUser, func(name []byte, e *entity) error {
			if !e.Alive() {
				return nil
			}
			id := PersonID(MethodPassword, userID(string(name), e))
			all[id] = model.Person{
				ID:       id,
				Source:   model.SourceLocal,
				Name:     string(name),
				Groups:   groupsOf(e),
				Disabled: userDisabled(e) || v.store.IsUnmerged(userRef(string(name))),
			}
			return nil
		})
		if err != nil {
			return err
		}
		return v.each(txn, KindOwner, func(id []byte, e *entity) error {
			o := decodeOwner(e)
			if (o.Method != model.SourceLDAP && o.Method != model.SourceOIDC) || o.ID != fmt.Sprintf("%x", id) {
				return nil
			}
			all[o.ID] = o.AsPerson()
			return nil
		})
	})
}

// AsPerson converts the record of a person in a directory.
func (o Owner) AsPerson() model.Person {
	p := model.Person{ID: o.ID, Source: o.Method, Name: o.Name, Disabled: o.Disabled}
	for _, group := range o.Groups {
		p.Groups = append(p.Groups, model.Qualify(o.Method, group))
	}
	return p
}

// fieldGroup, followed by the name of a local group, is a set of a user that has the element "yes" while the user is a
// member.
const fieldGroup = "group/"

// groupsOf returns User.Groups.
func groupsOf(user *entity) (groups []string) {
	for _, c := range user.Cells {
		if name, ok := groupOf(&c); ok && string(c.Value) == flagText(true) && model.CheckGroup(name) == nil {
			groups = append(groups, name)
		}
	}
	slices.Sort(groups)
	return slices.Compact(groups)
}

// groupOf returns the name of a group, if the cell is an addition to the set of that group.
func groupOf(c *cell) (name string, ok bool) {
	name, ok = strings.CutPrefix(crdt.BaseField(c.Field), fieldGroup)
	return name, ok && c.IsAddition()
}

// GroupChange is a change of a user's local groups. The zero value changes nothing.
type GroupChange struct {
	Groups      []string // if not nil, replaces the groups
	Join, Leave []string // are then added and removed
}

// IsZero reports whether c changes nothing.
func (c GroupChange) IsZero() bool { return c.Groups == nil && len(c.Join)+len(c.Leave) == 0 }

// Apply returns the groups after the change, sorted, or a *fault.Error.
func (c GroupChange) Apply(groups []string) ([]string, error) {
	if c.Groups != nil {
		groups = c.Groups
	}
	leaves := func(name string) bool { return slices.Contains(c.Leave, name) }
	return model.NormalGroups(slices.DeleteFunc(slices.Concat(groups, c.Join), leaves))
}

// changeGroups writes the memberships that c changes.
func (t *tx) changeGroups(user ref, c GroupChange) error {
	if c.IsZero() {
		return nil
	}
	e, err := t.Entity(user)
	if err != nil {
		return err
	}
	was := groupsOf(e)
	is, err := c.Apply(was)
	for _, name := range slices.Concat(was, is) {
		if member := slices.Contains(is, name); err == nil && member != slices.Contains(was, name) {
			err = t.PutOnly(user, fieldGroup+name, flagText(member))
		}
	}
	return err
}
