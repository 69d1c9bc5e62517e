package directory

import (
	"cmp"
	"slices"
	"strings"
	"unicode"

	"github.com/go-ldap/ldap/v3"

	"gatemesh/internal/printable"
)

// NormalDN returns the one spelling of a DN that rules use, and whether text is a DN.
func NormalDN(text string) (string, bool) {
	dn, err := ldap.ParseDN(text)
	if err != nil || len(dn.RDNs) == 0 {
		return "", false
	}
	for _, rdn := range dn.RDNs {
		for _, a := range rdn.Attributes {
			a.Value = strings.Map(lowerCase, a.Value)
		}
	}
	return dn.String(), true
}

// lowerCase is like unicode.ToLower, but keeps U+0130, a capital I with a dot. Directories distinguish that letter from
// "i".
func lowerCase(r rune) rune {
	if r == '\u0130' {
		return r
	}
	return unicode.ToLower(r)
}

// ShortName returns the first value of a DN, such as "ops" for cn=ops,dc=example,dc=com. Other text is returned
// unchanged.
func ShortName(text string) string {
	if dn, err := ldap.ParseDN(text); err == nil && len(dn.RDNs) > 0 && len(dn.RDNs[0].Attributes) > 0 {
		return printable.Line(dn.RDNs[0].Attributes[0].Value, maxField)
	}
	return text
}

// normalDNs returns Person.AllGroups for the DNs of groups. It modifies its argument.
func normalDNs(groups []string) []string {
	for i, group := range groups {
		groups[i], _ = NormalDN(group)
	}
	return usableGroups(groups)
}

// usableGroups sorts names, and drops duplicates and the names that are empty, too long or not printable. It modifies
// its argument.
func usableGroups(names []string) []string {
	names = slices.DeleteFunc(names, func(name string) bool {
		return name == "" || name != printable.Line(name, maxField)
	})
	slices.Sort(names)
	return slices.Compact(names)
}

// groupsBySID returns the DNs of the Active Directory groups with the given SIDs. It searches the whole domain of the
// person e, because groups are often outside the base DN.
func (l LDAP) groupsBySID(c *ldap.Conn, e *entry, sids []string) (groups []string, err error) {
	for some := range slices.Chunk(sids, 200) { // stays below the server's limit of 1,000 results
		var filter strings.Builder
		for _, sid := range some {
			filter.WriteString("(objectSid=" + ldap.EscapeFilter(sid) + ")")
		}
		found, err := c.Search(&ldap.SearchRequest{
			BaseDN: cmp.Or(domainOf(e.DN), l.BaseDN), Scope: ldap.ScopeWholeSubtree,
			Filter:     "(|" + filter.String() + ")",
			Attributes: []string{"1.1"}, // no attributes
		})
		// the service account cannot see the domain
		if ldap.IsErrorAnyOf(err, ldap.LDAPResultNoSuchObject, ldap.LDAPResultReferral) {
			return nil, nil
		} else if err != nil {
			return nil, err
		}
		for _, group := range found.Entries {
			groups = append(groups, group.DN)
		}
	}
	return groups, nil
}

// domainOf returns the part of a DN that begins at its first domain component, or "" if there is none.
func domainOf(text string) string {
	dn, err := ldap.ParseDN(text)
	if err != nil {
		return ""
	}
	for i, rdn := range dn.RDNs {
		if len(rdn.Attributes) > 0 && strings.EqualFold(rdn.Attributes[0].Type, "dc") {
			return (&ldap.DN{RDNs: dn.RDNs[i:]}).String()
		}
	}
	return ""
}
