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

// entry is the LDAP entry of a person.
type entry struct{ *ldap.Entry }

// personAttributes are the attributes requested in a search for a person.
var personAttributes = []string{
	"objectGUID", "nsUniqueId", "entryUUID", "sAMAccountName", "uid", "cn", "memberOf",
	"userAccountControl", "accountExpires", "pwdAccountLockedTime", "pwdEndTime", "nsAccountLock",
}

var errNoHandle = &Fault{
	ldapServer + " provides no unique ID for people", "an entry has none of objectGUID, entryUUID and nsUniqueId",
	"let the bind account read one of them",
}

// find returns the single person that matches filter, or nil if none does.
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

// Prefixes of Person.Handle for Active Directory and 389 Directory Server.
const guidPrefix, nsPrefix = "guid:", "ns:"

// handle returns the entry's stable ID. It prefers nsUniqueId to entryUUID, which 389 Directory Server may add later or hide
// from readers.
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
		guid, _ := hex.DecodeString(digits) // a malformed GUID matches nobody
		return "(objectGUID=" + ldap.EscapeFilter(string(guid)) + ")"
	}
	if id, ok := strings.CutPrefix(handle, nsPrefix); ok {
		return "(nsUniqueId=" + ldap.EscapeFilter(id) + ")"
	}
	return "(entryUUID=" + ldap.EscapeFilter(handle) + ")"
}

func (e *entry) id() string { return digest(api.ByLDAP, e.handle()) }

// disabled reports whether the account is disabled or has expired. A lockout after wrong passwords does not count, since anybody
// can cause one.
func (e *entry) disabled(now time.Time) bool {
	const (
		accountDisable = 2           // bit of userAccountControl
		unixEpoch      = 11644473600 // seconds from 1601 to 1970; accountExpires counts 100 ns since 1601, and 0 means never
	)
	flags, _ := strconv.ParseInt(e.get("userAccountControl"), 10, 64)
	expires, _ := strconv.ParseInt(e.get("accountExpires"), 10, 64)
	end, err := time.Parse("20060102150405Z0700", e.get("pwdEndTime"))
	return flags&accountDisable != 0 || expires > 0 && expires/1e7-unixEpoch <= now.Unix() || // Active Directory
		e.get("pwdAccountLockedTime") == "000001010000Z" || err == nil && !end.After(now) || // OpenLDAP
		strings.EqualFold(e.get("nsAccountLock"), "true") // 389 Directory Server, FreeIPA
}

// person converts an entry to a Person. Groups are read from the person's entry, because a group's member list may still contain
// the DN of a deleted person, and that DN can be reused.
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

// securityGroups returns the SIDs of a person's Active Directory groups. They include nested groups, which memberOf omits, and
// the primary group, which the matching rule "in chain" omits.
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
