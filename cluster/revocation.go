package cluster

import (
	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// MissingRevocations counts the entities for which the given gateway lacks a change that may revoke access. Such
// changes are a removal, a disabled device or user, a changed tag or password, a default of deny, an eviction, and a
// revoked key or token. The first digest describes what the gateway has. A change is counted only if the second digest
// (upTo) covers it, and if the gateway did not write the change itself. At most 10,000 cells are examined.
func (s *Store) MissingRevocations(gateway gateway.ID, digest, upTo []byte) (int, error) {
	limit, err := s.Coverage(upTo)
	if err != nil {
		return 0, err
	}
	found := map[ref]struct{}{}
	err = s.View(func(txn snapshot) error {
		cells := 0
		return s.EachMissing(txn, digest, func(r ref, e *entity, c *cell) bool {
			if !hasFlag(r, c.Field, revokes) {
				return true
			}
			if c.Stamp.Replica.Node() != gateway && limit(c) && isRevocation(r, e, c) {
				found[r] = struct{}{}
			}
			cells++
			return cells < crdt.MaxMissing
		})
	})
	return len(found), err
}

// isRevocation reports whether a cell may revoke access. The cell's field must have the flag "revokes". When the answer
// would depend on the field's previous value, isRevocation assumes a revocation.
func isRevocation(r ref, e *entity, c *cell) bool {
	switch {
	case c.Field == "":
		return !e.Alive()
	case c.IsRemoval() && hasFlag(r, c.Field, narrows):
		return false
	case kindOf(r).isRevocation != nil:
		return kindOf(r).isRevocation(r.ID(), c)
	}
	created := e.Get("")
	return created == nil || created.Seq != c.Seq || created.Stamp.Replica != c.Stamp.Replica
}
