package service

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/directory"
	"gatemesh/node/internal/network"
)

// ListPeople implements [api.ListPeople].
func (s *Service) ListPeople(context.Context) ([]api.Person, error) {
	people, err1 := s.cfg.Access.People()
	owned, err2 := s.cfg.Access.OwnedResources()
	if err := cmp.Or(err1, err2); err != nil {
		return nil, err
	}
	namesakes := map[string]cluster.People{} // avoids a search through all people for each selector
	for id, p := range people {
		if namesakes[p.Name] == nil {
			namesakes[p.Name] = cluster.People{}
		}
		namesakes[p.Name][id] = p
	}
	all := make([]api.Person, 0, len(people))
	for id, p := range people {
		person, err := s.describePerson(namesakes[p.Name], p, len(owned[id].Devices))
		if errors.Is(err, cluster.ErrNotFound) { // removed meanwhile
			continue
		} else if err != nil {
			return nil, err
		}
		all = append(all, person)
	}
	slices.SortFunc(all, func(a, b api.Person) int { return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.ID, b.ID)) })
	return all, nil
}

// describePerson converts p. The people must include p's namesakes.
func (s *Service) describePerson(people cluster.People, p cluster.Person, devices int) (api.Person, error) {
	codes, err := s.store.Codes(accountOf(p))
	groups := make([]string, len(p.Groups))
	for i, id := range p.Groups {
		groups[i] = describeGroup(id).Name
	}
	slices.Sort(groups)
	return api.Person{
		ID: p.ID, Name: p.Name, Source: p.Source, Selector: people.Selector(p).String(), Groups: groups, Disabled: p.Disabled, Devices: devices,
		TOTP: codes.TOTP != "",
	}, err
}

// ShowPerson implements [api.ShowPerson].
func (s *Service) ShowPerson(ctx context.Context, ref string) (out api.PersonDetails, err error) {
	people, err1 := s.cfg.Access.People()
	c, err2 := s.rules()
	if err := cmp.Or(err1, err2); err != nil {
		return out, err
	}
	p, err := personByRef(people, ref)
	if err != nil {
		return out, err
	}
	keys := s.cfg.Access.DevicesOf(p.ID)
	if out.Person, err = s.describePerson(people, p, len(keys)); err != nil {
		return out, err
	}
	out.Rules = describeRules(c, slices.DeleteFunc(slices.Clone(c.Rules), func(r cluster.Rule) bool { return !r.From.Selects(p) && !r.To.Selects(p) }))
	if p.Source == cluster.SourceLocal {
		u, err := s.showUser(p.Name)
		if err != nil {
			return out, err
		}
		out.User = &u
	}
	out.Owned, err = s.describeDevices(ctx, keys[:min(len(keys), api.MaxPersonDevices)])
	return out, err
}

// personByRef is like findPerson, but also takes a person's ID.
func personByRef(people cluster.People, ref string) (cluster.Person, error) {
	if p, isID := people[ref]; isID {
		return p, nil
	}
	return findPerson(people, ref)
}

func accountOf(p cluster.Person) cluster.Account {
	if p.Source == cluster.SourceLocal {
		return cluster.Account{Name: p.Name}
	}
	return cluster.Account{Name: p.Name, Person: p.ID}
}

// resetCodesOf switches off the one-time codes of the person that ref names. Only the ID and the name of the result are set.
func (s *Service) resetCodesOf(ctx context.Context, ref string) (api.User, error) {
	people, err := s.cfg.Access.People()
	if err != nil {
		return api.User{}, err
	}
	p, err := personByRef(people, ref)
	if err == nil {
		err = done(s.store.ChangeAccount(once(ctx), accountOf(p), cluster.UserChange{TOTP: new(string)}))
	}
	return api.User{ID: p.ID, Name: p.Name}, err
}

// describeDevices returns the devices with the given keys. It skips devices that were removed meanwhile.
func (s *Service) describeDevices(ctx context.Context, keys []cluster.Key) ([]api.Device, error) {
	names := s.store.GatewayNames()
	all, stats := []api.Device{}, s.cfg.SessionStats.Stats(ctx)
	for _, key := range keys {
		if d, err := s.store.Device(key); err == nil {
			all = append(all, s.device(d, names, stats))
		} else if !errors.Is(err, cluster.ErrNotFound) {
			return nil, err
		}
	}
	s.addTotals(ctx, all, stats)
	return all, nil
}

// ListGroups implements [api.ListGroups].
func (s *Service) ListGroups(context.Context) ([]api.Group, error) {
	people, err := s.cfg.Access.People()
	if err != nil {
		return nil, err
	}
	return s.groups(people), nil
}

// groups returns the groups that have a member among people or a role, or that a rule or a login requirement names. They are
// sorted by name.
func (s *Service) groups(people cluster.People) []api.Group {
	members := map[string]int{}
	known := s.cfg.Access.RoleGroups()
	if c, err := s.rules(); err == nil { // a gateway that has not started has no rules
		known = append(known, c.Groups()...)
		for _, r := range c.LoginPolicy.Requirements {
			if r.Devices.Kind == cluster.SelectGroup {
				known = append(known, r.Devices.Group())
			}
		}
	}
	for _, id := range known {
		members[id] = 0
	}
	for _, p := range people {
		for _, id := range p.Groups {
			members[id]++
		}
	}
	all, namesakes := make([]api.Group, 0, len(members)), map[string]int{}
	for _, id := range slices.Sorted(maps.Keys(members)) {
		g := describeGroup(id)
		g.People = members[id]
		all = append(all, g)
		namesakes[g.Name]++
	}
	for i, g := range all {
		if g.Source == cluster.SourceLocal && namesakes[g.Name] > 1 {
			all[i].Selector = cluster.Selector{Kind: cluster.SelectGroup, Name: g.Source + "/" + g.Name}.String()
		}
	}
	slices.SortStableFunc(all, func(a, b api.Group) int { return strings.Compare(a.Name, b.Name) })
	return all
}

// describeGroup returns the group with a qualified name, without its number of people.
func describeGroup(id string) api.Group {
	source, name := cluster.SplitSource(id)
	if source == cluster.SourceLDAP {
		name = directory.ShortName(name)
	}
	return api.Group{ID: id, Name: name, Source: cmp.Or(source, cluster.SourceLocal), Selector: cluster.Selector{Kind: cluster.SelectGroup, Name: id}.String()}
}

// findPerson returns the one person that NAME or SOURCE/NAME refers to. Its errors are API errors.
func findPerson(people cluster.People, name string) (cluster.Person, error) {
	found := people.Find(name)
	if len(found) == 1 {
		return found[0], nil
	}
	var names []string
	for _, p := range found {
		names = append(names, people.Selector(p).String())
	}
	if len(found) > 1 {
		return cluster.Person{}, api.Errorf(api.Ambiguous, "choose one of "+api.NameFew(names), "several people are called %.70q", name)
	}
	for _, p := range people {
		names = append(names, p.Name)
	}
	slices.Sort(names)
	hint := api.DidYouMean(name, names, "add the user first; a person in a directory must log in once")
	return cluster.Person{}, api.Errorf(api.NotFound, hint, "no person is called %.70q", name)
}

// findGroup returns the qualified name of the group that NAME or SOURCE/NAME refers to. An unknown name without a source is
// taken for a local group. The errors are API errors.
func findGroup(groups []api.Group, text string) (id string, err error) {
	source, name := cluster.SplitSource(text)
	dn, isDN := directory.NormalDN(name)
	if source == cluster.SourceLDAP && isDN { // the short name of another group may imitate the DN
		return cluster.Qualify(source, dn), nil
	}
	var found []api.Group
	var selectors []string
	for _, g := range groups {
		same := g.Name == name || (g.Source == cluster.SourceLDAP && (strings.EqualFold(g.Name, name) || (isDN && g.ID == cluster.Qualify(g.Source, dn))))
		if same && (source == "" || g.Source == source) {
			found, selectors = append(found, g), append(selectors, g.Selector)
		}
	}
	switch {
	case len(found) == 1:
		return found[0].ID, nil
	case len(found) > 1:
		return "", api.Errorf(api.Ambiguous, "choose one of "+api.NameFew(selectors), "several groups are called %.70q", text)
	case source == cluster.SourceOIDC:
		return text, nil
	}
	if _, err := cluster.NormalGroups([]string{name}); err != nil || source == cluster.SourceLDAP {
		return "", unknownGroup(groups, text, "")
	}
	return name, nil
}

// unknownGroup returns the error for a group without known members. orForce is appended to the hint.
func unknownGroup(groups []api.Group, text, orForce string) error {
	names := make([]string, len(groups))
	for i, g := range groups {
		names[i] = g.Name
	}
	hint := "add a user to the group; for a directory's group, have a member log in, or write group:ldap/DN or group:oidc/NAME" + orForce
	return api.Errorf(api.NotFound, api.DidYouMean(text, names, hint), "no known person is in the group %.200q", text)
}

// bindPeople resolves a user selector to one person and a group selector to one source, so that no namesake gets their access.
func (e *ruleEnds) bindPeople(end cluster.Selector) (cluster.Selector, error) {
	if end.Person != "" {
		return end, nil
	}
	people, err := e.people()
	if err != nil {
		return end, err
	}
	if end.Kind == cluster.SelectGroup {
		end.Name, err = findGroup(e.groups(), end.Name)
		return end, err
	}
	p, err := findPerson(people, end.Name)
	end.Name, end.Person = cluster.Qualify(p.Source, p.Name), p.ID
	return end, err
}

// exportedRule returns a rule for a configuration document. Such a document may be applied after a person or group has gone, and
// must then not select a namesake. So local names have their source, and people in a directory, who may choose their name, have
// their ID.
func exportedRule(c *network.CompiledRules, r cluster.Rule) api.NewRule {
	text := func(end cluster.Selector) string {
		if end.Kind != cluster.SelectUser && end.Kind != cluster.SelectGroup {
			return c.Text(end)
		}
		if p := c.People[end.Person]; p.Source == cluster.SourceLocal {
			end.Name, end.Person = p.Name, ""
		}
		if source, _ := cluster.SplitSource(end.Name); source == "" && end.Person == "" {
			end.Name = cluster.SourceLocal + "/" + end.Name
		}
		return end.String()
	}
	out := writtenRule(c, r)
	out.From, out.To = text(r.From), text(r.To)
	return out
}

// checkGroup refuses a group that is not among e.groups.
func (e *ruleEnds) checkGroup(end cluster.Selector, orForce string) error {
	if slices.ContainsFunc(e.groups(), func(g api.Group) bool { return g.ID == end.Group() }) {
		return nil
	}
	return unknownGroup(e.groups(), end.Name, orForce)
}

// ownerAfter returns the ID of the owner that d has once the given details are written.
func ownerAfter(d cluster.Device, details map[string]string) string {
	text, set := details[cluster.DetailOwner]
	if !set {
		return d.OwnerID
	}
	id, _, _ := strings.Cut(text, " ")
	return id
}
