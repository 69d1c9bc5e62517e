package directory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-ldap/ldap/v3"

	"gatemesh/node/api"
)

// Test checks the settings step by step. If name is not empty, it also looks up that person.
func (l LDAP) Test(ctx context.Context, name string) []api.Check {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return []api.Check{ldapFault(ctx, err).Check("ldap")}
	}
	checks := []api.Check{passed("ldap", "%s has a trusted certificate and accepts %s", l.URL, l.BindDN)}
	exists := func(check, dn, hint string) {
		switch e, err := read(c, dn, "1.1"); { // no attributes
		case err != nil:
			checks = append(checks, ldapFault(ctx, err).Check(check))
		case e == nil:
			checks = append(checks, api.Check{Name: check, Result: api.Fail, Text: "the server has no " + dn, Hint: hint})
		default:
			checks = append(checks, passed(check, "%s exists", dn))
		}
	}
	exists("ldap base", l.BaseDN, "check the base DN, and that the bind account may read it")
	for _, group := range slices.Sorted(maps.Keys(l.Groups)) {
		if group != api.EveryGroup {
			exists("ldap group", group, "check the group's DN, and that the bind account may read it")
		}
	}
	checks = append(checks, l.testPeople(ctx, c))
	if name != "" {
		checks = append(checks, l.testPerson(ctx, c, name))
	}
	return checks
}

// testPeople checks that somebody could log in: the filter matches an entry, and the bind account can read its ID and groups.
func (l LDAP) testPeople(ctx context.Context, c *ldap.Conn) api.Check {
	const check = "ldap people"
	e, err := l.anybody(c, l.filter("*"))
	switch {
	case err != nil:
		return ldapFault(ctx, err).Check(check)
	case e == nil:
		return api.Check{
			Name: check, Result: api.Fail, Text: "the filter finds no person below the base DN, so nobody can log in",
			Hint: "check the filter, and that the bind account may read uid and one of entryUUID and nsUniqueId",
		}
	case e.handle() == "":
		return errNoHandle.Check(check)
	case l.Groups[api.EveryGroup] != "" || strings.HasPrefix(e.handle(), guidPrefix): // memberOf lacks nested and primary groups
		return passed(check, "the filter finds people, such as %s", printable(e.DN, maxText))
	}
	var groups strings.Builder
	for _, group := range slices.Sorted(maps.Keys(l.Groups)) {
		groups.WriteString("(memberOf=" + ldap.EscapeFilter(group) + ")")
	}
	if e, err = l.anybody(c, "(&"+l.filter("*")+"(|"+groups.String()+"))"); err != nil {
		return ldapFault(ctx, err).Check(check)
	} else if e == nil || e.get("memberOf") == "" {
		return api.Check{
			Name: check, Result: api.Fail, Text: "no person's memberOf names a group with a role, so nobody can log in",
			Hint: "add a member; OpenLDAP needs the overlay memberof, 389 Directory Server the MemberOf plugin",
		}
	}
	return passed(check, "people have a role, such as %s", printable(e.DN, maxText))
}

// anybody returns a matching entry, or nil. It skips the bind account, which may have permission to read only its own entry.
func (l LDAP) anybody(c *ldap.Conn, filter string) (*entry, error) {
	found, err := c.Search(&ldap.SearchRequest{
		BaseDN: l.BaseDN, Scope: ldap.ScopeWholeSubtree, Filter: filter, Attributes: personAttributes, SizeLimit: 2, EnforceSizeLimit: true,
	})
	if err != nil && !exceedsSizeLimit(err) {
		return nil, err
	}
	for _, e := range found.Entries {
		if !sameDN(e.DN, l.BindDN) {
			return &entry{e}, nil
		}
	}
	return nil, nil
}

func (l LDAP) testPerson(ctx context.Context, c *ldap.Conn, name string) api.Check {
	const check = "ldap person"
	say := func(result, hint, format string, args ...any) api.Check {
		return api.Check{Name: check, Result: result, Text: printable(fmt.Sprintf(format, args...), 4*maxText), Hint: hint}
	}
	e, err := l.find(c, l.byName(name))
	switch {
	case errors.Is(err, errSeveral):
		return say(api.Fail, "narrow the filter or the base DN", "several entries match %q, so none of them can log in", name)
	case err != nil:
		return ldapFault(ctx, err).Check(check)
	case e == nil:
		return say(api.Fail, "check the name, the filter and the base DN", "no entry matches %q", name)
	case e.disabled(time.Now()):
		return say(api.Warn, "", "%s is disabled or has expired", e.DN)
	}
	p, err := l.person(c, e)
	if err != nil {
		return ldapFault(ctx, err).Check(check)
	}
	role := Role(l.Groups, p.Groups)
	if role == "" {
		return say(api.Warn, "give one of the groups a role; OpenLDAP needs the overlay memberof", "%s has no role; memberOf: %s",
			e.DN, cmp.Or(strings.Join(e.GetEqualFoldAttributeValues("memberOf"), "; "), "none"))
	}
	return say(api.OK, "", "%s has the role %s, by %s", e.DN, role, cmp.Or(strings.Join(p.Groups, "; "), api.EveryGroup))
}
