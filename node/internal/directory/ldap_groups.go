package directory

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"sync"

	"github.com/go-ldap/ldap/v3"

	"gatemesh/node/api"
)

// Active Directory computes these attributes for a search of one entry. Both list the SIDs of a person's security
// groups, including nested groups and the primary group, so neither is ever empty. The alternatives are incomplete:
// memberOf omits nested groups, and the "in chain" matching rule omits the primary group. OpenLDAP 2.5.13 does not know
// that rule, and answers it with success and no entries.
const (
	tokenGroups = "tokenGroups"
	// accountGroups lacks domain-local groups. Members of Windows Authorization Access Group may read it.
	accountGroups = "tokenGroupsGlobalAndUniversal"
)

// memberships is what the server says about the groups of one person.
type memberships struct {
	direct      []string // DNs from memberOf
	sids        []string
	domainLocal bool // sids includes domain-local groups
	// notDirect returns what it means that direct lacks a group: No, or Unreadable.
	notDirect func() (Fact, error)
}

// readGroups sets the groups of p. They are read from the person's entry e, because a group's member list may still
// contain the DN of a deleted person, and that DN can be reused.
func (l LDAP) readGroups(ctx context.Context, c *ldap.Conn, e *entry, p *Person) error {
	m, err := l.memberships(ctx, c, e)
	if err != nil {
		return err
	}
	if e.inActiveDirectory() && len(m.sids) == 0 {
		p.lacks(accountGroups)
	}
	for _, group := range slices.Sorted(maps.Keys(l.Groups)) {
		if group == api.EveryGroup {
			continue
		}
		member, missing, err := m.includes(c, e, group)
		switch {
		case err != nil:
			return err
		case member == Yes:
			p.Groups = append(p.Groups, group)
		case member == Unreadable:
			p.lacks(missing)
		}
	}
	nested, err := l.groupsBySID(c, e, m.sids)
	if err != nil {
		return err
	}
	p.AllGroups = normalDNs(slices.Concat(m.direct, nested, p.Groups))
	switch {
	case len(p.Missing) > 0:
		p.InGroups = Unreadable
	case len(p.AllGroups) > 0:
		p.InGroups = Yes
	default:
		p.InGroups = No
	}
	return nil
}

func (l LDAP) memberships(ctx context.Context, c *ldap.Conn, e *entry) (memberships, error) {
	m := memberships{direct: e.GetEqualFoldAttributeValues("memberOf")}
	m.notDirect = sync.OnceValues(func() (Fact, error) {
		if len(m.direct) > 0 {
			return No, nil
		}
		// A person in no group has no memberOf. That is an answer only if the attribute is readable for others.
		other, err := l.anybody(ctx, "(&"+l.filter("*")+"(memberOf=*))")
		if other == nil || other.get("memberOf") == "" {
			return Unreadable, err
		}
		return No, nil
	})
	if !e.inActiveDirectory() {
		return m, nil
	}
	for _, attribute := range []string{tokenGroups, accountGroups} {
		computed, err := read(c, e.DN, attribute)
		if computed == nil {
			return m, err
		}
		if m.sids = computed.GetEqualFoldAttributeValues(attribute); len(m.sids) > 0 {
			m.domainLocal = attribute == tokenGroups
			break
		}
	}
	return m, nil
}

// includes reports whether the person e is a member of the group with the given DN. For Unreadable, it also names the
// attribute that would tell. A group that does not exist has no members; see [LDAP.VerifyRefusal].
func (m memberships) includes(c *ldap.Conn, e *entry, group string) (member Fact, missing string, err error) {
	if slices.ContainsFunc(m.direct, func(dn string) bool { return sameDN(dn, group) }) {
		return Yes, "", nil
	}
	if !e.inActiveDirectory() {
		member, err = m.notDirect()
		return member, "memberOf", err
	}
	g, err := read(c, group, "objectSid", "groupType")
	if g == nil {
		return No, "", err
	}
	const domainLocal, security = 0x4, 0x80000000 // bits of groupType
	sid := g.GetEqualFoldAttributeValue("objectSid")
	kind, _ := strconv.ParseInt(g.GetEqualFoldAttributeValue("groupType"), 10, 64) // 0 if it is missing
	switch {
	case slices.Contains(m.sids, sid):
		return Yes, "", nil
	case kind != 0 && kind&security == 0: // a distribution group is only in memberOf
		member, err = m.notDirect()
		return member, "memberOf", err
	case len(m.sids) == 0:
		return Unreadable, accountGroups, nil
	case sid == "":
		return Unreadable, "objectSid", nil
	case !m.domainLocal && (kind == 0 || kind&domainLocal != 0):
		return Unreadable, tokenGroups, nil
	}
	return No, "", nil
}
