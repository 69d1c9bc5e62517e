package directory

import (
	"encoding/hex"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-ldap/ldap/v3"

	"gatemesh/node/api"
)

// entry is that of a person.
type entry struct{ *ldap.Entry }

// personAttributes are those that a search for a person asks for.
var personAttributes = []string{
	"objectGUID", "nsUniqueId", "entryUUID", "sAMAccountName", "uid", "cn", "memberOf",
	"userAccountControl", "accountExpires", "pwdAccountLockedTime", "pwdEndTime", "nsAccountLock",
}

var errNoHandle = &Fault{
	ldapServer + " does not tell people apart", "an entry has none of objectGUID, entryUUID and nsUniqueId",
	"let the bind account read one of them",
}

// find returns the only person that a filter finds; nil: nobody.
func (l LDAP) find(c *ldap.Conn, filter string) (*entry, error) {
	found, err := searchOne(c, l.BaseDN, ldap.ScopeWholeSubtree, filter, personAttributes...)
	if found == nil {
		return nil, err
	}
	e := &entry{found}
	if h := e.handle(); h == "" || len(h) > maxName {
		return nil, errNoHandle
	}
	return e, nil
}

func (e *entry) get(attribute string) string { return e.GetEqualFoldAttributeValue(attribute) }

// Prefixes of the handles of an Active Directory, and of 389 Directory Server.
const guidPrefix, nsPrefix = "guid:", "ns:"

// handle prefers nsUniqueId to entryUUID, which an entry of 389 Directory Server may get later, and its readers may not see.
func (e *entry) handle() string {
	if guid := e.GetEqualFoldRawAttributeValue("objectGUID"); len(guid) > 0 {
		return guidPrefix + hex.EncodeToString(guid)
	}
	if id := e.get("nsUniqueId"); id != "" {
		return nsPrefix + id
	}
	return e.get("entryUUID")
}

func handleFilter(handle string) string {
	if digits, ok := strings.CutPrefix(handle, guidPrefix); ok {
		guid, _ := hex.DecodeString(digits) // a damaged one finds nobody
		return "(objectGUID=" + ldap.EscapeFilter(string(guid)) + ")"
	}
	if id, ok := strings.CutPrefix(handle, nsPrefix); ok {
		return "(nsUniqueId=" + ldap.EscapeFilter(id) + ")"
	}
	return "(entryUUID=" + ldap.EscapeFilter(handle) + ")"
}

func (e *entry) id() string { return digest(api.ByLDAP, e.handle()) }

// disabled reports whether an administrator has ended the account. A lock after wrong passwords does not count: anybody
// can cause one.
func (e *entry) disabled(now time.Time) bool {
	const (
		accountDisable = 2           // bit of userAccountControl
		unixEpoch      = 11644473600 // seconds since 1601, from when accountExpires counts 100 ns; 0 is never
	)
	flags, _ := strconv.ParseInt(e.get("userAccountControl"), 10, 64)
	expires, _ := strconv.ParseInt(e.get("accountExpires"), 10, 64)
	end, err := time.Parse("20060102150405Z0700", e.get("pwdEndTime"))
	return flags&accountDisable != 0 || expires > 0 && expires/1e7-unixEpoch <= now.Unix() || // Active Directory
		e.get("pwdAccountLockedTime") == "000001010000Z" || err == nil && !end.After(now) || // OpenLDAP
		strings.EqualFold(e.get("nsAccountLock"), "true") // 389 Directory Server, FreeIPA
}

// person finds out the groups. They come from the person's entry: a group's list of members may still have the DN of a
// deleted person, which a new one can get.
func (l LDAP) person(c *ldap.Conn, e *entry) (Person, error) {
	p := Person{ID: e.id(), Name: firstName(e.get("sAMAccountName"), e.get("uid"), e.get("cn"), e.DN), Handle: e.handle()}
	sids, err := securityGroups(c, e)
	if err != nil {
		return Person{}, err
	}
	direct := e.GetEqualFoldAttributeValues("memberOf")
	for _, group := range slices.Sorted(maps.Keys(l.Groups)) {
		if group == api.EveryGroup {
			continue
		}
		member := slices.ContainsFunc(direct, func(dn string) bool { return sameDN(dn, group) })
		if !member && len(sids) > 0 {
			g, err := read(c, group, "objectSid")
			if err != nil {
				return Person{}, err
			}
			member = g != nil && slices.Contains(sids, g.GetEqualFoldAttributeValue("objectSid"))
		}
		if member {
			p.Groups = append(p.Groups, group)
		}
	}
	return p, nil
}

// securityGroups returns the SIDs of a person's groups in an Active Directory. Unlike memberOf they include nested
// groups, and unlike the matching rule "in chain" the primary one.
func securityGroups(c *ldap.Conn, e *entry) ([]string, error) {
	if !strings.HasPrefix(e.handle(), guidPrefix) {
		return nil, nil
	}
	computed, err := read(c, e.DN, "tokenGroups")
	if computed == nil {
		return nil, err
	}
	return computed.GetEqualFoldAttributeValues("tokenGroups"), nil
}

func sameDN(a, b string) bool {
	x, errA := ldap.ParseDN(a)
	y, errB := ldap.ParseDN(b)
	return errA == nil && errB == nil && x.EqualFold(y)
}
