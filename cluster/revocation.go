package cluster

import (
	"cmp"
	"slices"

	"github.com/dgraph-io/badger/v4"
)

// MissingRevocations returns in how many entities a gateway, by its digest, lacks a change that may take a right away: a
// removal, a disabled device or user, a changed tag or password, a default of deny, an eviction, an ended key or token. It
// counts only the changes of other gateways that are in the digest upTo, and looks at no more than 10,000 such cells.
func (s *Store) MissingRevocations(gateway Node, digest, upTo []byte) (int, error) {
	theirs, err1 := decodeDigest(digest)
	limit, err2 := decodeDigest(upTo)
	if err := cmp.Or(err1, err2); err != nil {
		return 0, err
	}
	found := map[ref]struct{}{}
	err := s.view(func(txn *badger.Txn) (err error) {
		cells := 0
		eachDotAbove(txn, theirs, func(r ref, field string) bool {
			if !mayRevoke(r, field) {
				return true
			}
			var e *entity
			if e, err = readEntity(snapshot{txn}, r); err != nil {
				return false
			}
			c := e.get(field)
			if c != nil && c.stamp.replica.node() != gateway && c.seq <= limit[c.stamp.replica] && isRevocation(r, e, c) {
				found[r] = struct{}{}
			}
			cells++
			return cells < maxMissing
		})
		return err
	})
	return len(found), err
}

// mayRevoke reports whether a field has a say in who may do what. The field "" creates and deletes its entity.
func mayRevoke(r ref, field string) bool {
	switch r.kind() {
	case kindDevice:
		return isOff(field) || slices.Contains([]string{"", DetailTags, DetailExpires, fieldPSK, fieldNetworks}, field)
	case KindRule, string(GrantAPIToken), string(GrantInvitation), string(GrantEnrolKey):
		return field == ""
	case kindUser:
		return field != fieldUsedTOTP
	case kindSetting:
		return isDefault(string(r.id())) || slices.Contains([]string{SettingLDAP, SettingOIDC, SettingTagRoles}, string(r.id()))
	case kindAdmission:
		return field != fieldAdmission && field != fieldLeft
	case kindToken:
		return field == fieldRevoked
	case kindKey:
		return field == fieldSecret
	}
	return r.kind() == KindNetwork
}

// isRevocation reports whether a cell, for which mayRevoke holds, may take a right away. Where that depends on the value
// that the cell has replaced, the answer is yes.
func isRevocation(r ref, e *entity, c *cell) bool {
	switch {
	case c.field == "":
		return !e.alive()
	case isOff(c.field), r.kind() == kindKey:
		return c.rank%2 == 1
	case r.kind() == kindSetting:
		return Verdict(c.value) != Allow
	}
	created := e.get("")
	return created == nil || created.seq != c.seq || created.stamp.replica != c.stamp.replica
}
