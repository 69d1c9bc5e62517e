package replication

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
)

// kindDigest is the call that returns the receiver's current digest.
const kindDigest mesh.Method[struct{}, []byte] = "digest"

const (
	catchUpWait = 3 * time.Second
	catchUpPoll = 100 * time.Millisecond
)

func (m *Monitor) onDigest(context.Context, gateway.ID, struct{}) ([]byte, error) {
	return m.cfg.Store.Digest(), nil
}

// NotInSync returns those of the given gateways that may have changes or epochs that this gateway lacks. It goes by the
// last digest on each link, which may be seconds old, and does not block.
func (m *Monitor) NotInSync(gateways []gateway.ID) []gateway.ID {
	current := map[gateway.ID]bool{}
	for _, p := range m.cfg.Mesh.Progress(State) {
		current[p.Peer] = m.cfg.Store.Includes(p.Digest)
	}
	return slices.DeleteFunc(slices.Clone(gateways), func(n gateway.ID) bool { return current[n] })
}

// CatchUp asks the given gateways what they have now, and waits up to 3 s until this gateway has that, too. It returns
// the gateways for which it has not seen that happen.
func (m *Monitor) CatchUp(ctx context.Context, gateways []gateway.ID) (notInSync []gateway.ID) {
	ctx, cancel := context.WithTimeout(ctx, catchUpWait)
	defer cancel()
	current := make([]bool, len(gateways))
	var g errgroup.Group
	for i, n := range gateways {
		g.Go(func() error {
			current[i] = m.catchUpWith(ctx, n)
			return nil
		})
	}
	_ = g.Wait() // never fails
	for i, n := range gateways {
		if !current[i] {
			notInSync = append(notInSync, n)
		}
	}
	return notInSync
}

func (m *Monitor) catchUpWith(ctx context.Context, peer gateway.ID) bool {
	var first []byte // a peer that keeps writing is always ahead by its latest digest
	for {
		digest, err := kindDigest.Call(ctx, m.cfg.Mesh, peer, struct{}{})
		if err == nil && (m.cfg.Store.Includes(digest) || m.cfg.Store.Includes(first)) {
			return true
		}
		if first == nil {
			first = digest
		}
		if loop.Sleep(ctx, catchUpPoll) != nil {
			return false
		}
	}
}
