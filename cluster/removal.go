package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
)

// A removal is a field of an admission, named after the removing gateway. It acts like Leave on behalf of a dead gateway. Unlike
// an eviction, it does not invalidate keys, passwords, or the gateway's writes.

// isRemoval reports whether a cell of an admission is a removal.
func isRemoval(c *cell) bool {
	by, ok := strings.CutPrefix(c.Field, fieldRemoved)
	return ok && by == c.Stamp.Replica.Node().String()
}

// hasRemoval reports whether an admission entity holds a removal, even an ignored one.
func hasRemoval(e *entity) bool {
	return slices.ContainsFunc(e.Cells, func(c cell) bool { return isRemoval(&c) })
}

// addRemovals records the effective removals. v must already hold all evictions, so that an evicted gateway cannot remove
// others.
func (v *evictionEffects) addRemovals(s source, cells map[GatewayID][]cell) error {
	v.removed = map[GatewayID]crdt.Stamp{}
	for n, all := range cells {
		for i := range all {
			ignored, err := v.ignored(s, &all[i])
			if err != nil {
				return err
			}
			if _, evicted := v.evicted[n]; !evicted && !ignored {
				v.removed[n] = all[i].Stamp
			}
		}
	}
	return nil
}

// RemoveGateway ends the membership of another gateway for good, so that no member waits for it any more. It can still
// be evicted. It returns an error that wraps ErrNotFound.
func (s *Store) RemoveGateway(ctx context.Context, n GatewayID) error {
	return s.update(ctx, func(t *tx) error { return s.removeGateway(t, n) })
}

func (s *Store) removeGateway(t *tx, n GatewayID) error {
	e, err := t.Entity(admissionRef(n))
	if err != nil {
		return err
	}
	if _, ok := decodeAdmission(n[:], e); !ok || n == s.node {
		return fmt.Errorf("gateway %s: %w", n, ErrNotFound)
	}
	return t.Put(admissionRef(n), fieldRemoved+s.node.String(), nil)
}

// Removals returns when gateways were removed, without those that were also evicted. The caller owns the map.
func (s *Store) Removals() (all map[GatewayID]time.Time, err error) {
	err = s.viewMembership(func(_ snapshot, v *evictionEffects) error {
		all = make(map[GatewayID]time.Time, len(v.removed))
		for n, at := range v.removed {
			all[n] = at.WallTime()
		}
		return nil
	})
	return all, err
}
