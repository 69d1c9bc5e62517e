package cluster

import (
	"context"
	"fmt"
	"slices"
)

// ReplaceGateway replaces gateway old with this gateway in one transaction: this gateway becomes an exit of old's networks, edit
// copies settings from old's record, and old is removed. edit may be called several times, and must have no side effects. The
// error may wrap ErrNotFound.
func (s *Store) ReplaceGateway(ctx context.Context, old GatewayID, edit func(own *Gateway, old Gateway)) error {
	return s.update(ctx, func(t *tx) error {
		e, err := t.Entity(gatewayRef(old))
		if err != nil {
			return err
		}
		if err := t.editGateway(s.node, func(own *Gateway) { edit(own, gatewayOf(old, e)) }); err != nil {
			return err
		}
		networks, err := t.networks()
		if err != nil {
			return err
		}
		for _, n := range networks {
			i := slices.Index(n.Via, old)
			if i < 0 {
				continue
			}
			if slices.Contains(n.Via, s.node) {
				n.Via = slices.Delete(n.Via, i, i+1)
			} else {
				n.Via[i] = s.node
			}
			if _, err := t.putNetwork(n); err != nil {
				return fmt.Errorf("take over network %q: %w", n.Name, err)
			}
		}
		return s.removeGateway(t, old)
	})
}
