package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/vpn/filter"
)

// The pin of a flow names its exit by the first bits of the gateway's ID. So a newcomer whose ID begins like a member's
// draws another key before it is admitted. Two concurrent newcomers can still collide, which is reported as a problem.

// maxDraws limits the keys that one request tries. Among 1,000 gateways, one key in 66 is refused.
const maxDraws = 8

// IsIDTaken reports whether id belongs to no gateway of the cluster, and collides with the ID of one.
func IsIDTaken(store *cluster.Store, id gateway.ID) bool {
	if a, _ := store.Admitted(id); a.Key != nil {
		return false
	}
	return slices.ContainsFunc(store.CurrentGateways(), func(g model.Gateway) bool {
		return filter.ExitOf(g.Node) == filter.ExitOf(id)
	})
}

// untilIDIsFree calls try, and returns its error. While that is mesh.ErrIDTaken, it calls draw and tries again.
func untilIDIsFree(try, draw func() error) error {
	err := try()
	for range maxDraws {
		if !errors.Is(err, mesh.ErrIDTaken) {
			break
		}
		if err := draw(); err != nil {
			return err
		}
		err = try()
	}
	return err
}

// ErrNewID is an [ErrStartAnew] that means that the gateway has drawn another key, because its ID was taken.
var ErrNewID = fmt.Errorf("%w, because its ID began like a member's", ErrStartAnew)

// restartWithNewID replaces the key of a gateway that no cluster has admitted, and returns ErrNewID.
func (m *Manager) restartWithNewID(ctx context.Context) error {
	m.log.Info("this gateway's ID begins like a member's; drawing another key")
	if _, err := datadir.ReplaceIdentity(m.cfg.Data); err != nil {
		return err
	}
	if err := loop.Sleep(ctx, joinRetryPause); err != nil { // a member might refuse every key
		return err
	}
	return ErrNewID
}
