package cluster

import (
	"context"
	"fmt"
	"slices"
)

// ReplaceGateway has this gateway take the place of another one, in one transaction: it becomes an exit of that gateway's
// networks, edit copies settings from the old entry into the own one, and the old gateway is removed. edit may be called several
// times and must not do anything else. It returns an error that wraps ErrNotFound.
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
