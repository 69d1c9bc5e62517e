package cluster

import (
	"cmp"

	"gatemesh/cluster/crdt"
)

// MissingRevocations returns in how many entities a gateway, by its digest, lacks a change that may take a right away: a
// removal, a disabled device or user, a changed tag or password, a default of deny, an eviction, an ended key or token. It
// counts only the changes of other gateways that are in the digest upTo, and looks at no more than 10,000 such cells.
func (s *Store) MissingRevocations(gateway GatewayID, digest, upTo []byte) (int, error) {
	theirs, err1 := crdt.DecodeDigest(digest)
	limit, err2 := crdt.DecodeDigest(upTo)
	if err := cmp.Or(err1, err2); err != nil {
		return 0, err
	}
	found := map[ref]struct{}{}
	err := s.View(func(txn snapshot) (err error) {
		cells := 0
		crdt.EachDot(txn, nil, theirs, func(r ref, field string) bool {
			if !hasFlag(r, field, revokes) {
				return true
			}
			var e *entity
			if e, err = crdt.ReadEntity(txn, r); err != nil {
				return false
			}
			c := e.Get(field)
			if c != nil && c.Stamp.Replica.Node() != gateway && c.Seq <= limit[c.Stamp.Replica] && isRevocation(r, e, c) {
				found[r] = struct{}{}
			}
			cells++
			return cells < crdt.MaxMissing
		})
		return err
	})
	return len(found), err
}

// isRevocation reports whether a cell of a field with the flag revokes may take a right away. Where that depends on the value
// that the cell has replaced, the answer is yes.
func isRevocation(r ref, e *entity, c *cell) bool {
	switch {
	case c.Field == "":
		return !e.Alive()
	case isOff(c.Field), r.Kind() == kindKey:
		return c.Rank%2 == 1
	case r.Kind() == kindSetting:
		return Verdict(c.Value) != Allow
	}
	created := e.Get("")
	return created == nil || created.Seq != c.Seq || created.Stamp.Replica != c.Stamp.Replica
}
