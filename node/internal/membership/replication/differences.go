package replication

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// kindDifferences is the call that returns the objects with changes that the caller lacks. The request is the caller's
// digest.
const kindDifferences mesh.Method[[]byte, differences] = "differences"

const differencesWait = 2 * time.Second

// differences is the beginning of a result of [cluster.Store.Differences].
type differences struct {
	First []cluster.Difference `cbor:"1,keyasint"`
	Total int                  `cbor:"2,keyasint"`
}

func (d *differences) Valid() bool {
	return len(d.First) <= min(d.Total, api.MaxSyncObjects) &&
		!slices.ContainsFunc(d.First, func(x cluster.Difference) bool { return !x.Valid() })
}

// lackedBy returns the objects with changes that this gateway has, and a replica with the given digest lacks.
func (m *Monitor) lackedBy(digest []byte) (differences, error) {
	all, err := m.cfg.Store.Differences(digest)
	return differences{all[:min(len(all), api.MaxSyncObjects)], len(all)}, err
}

func (m *Monitor) onDifferences(_ context.Context, _ gateway.ID, digest []byte) (differences, error) {
	return m.lackedBy(digest)
}

// NameObjects sets the fields Lacks and Has of the peers that Status has returned. It asks the connected peers that are
// ahead.
func (m *Monitor) NameObjects(ctx context.Context, peers []api.SyncPeer) (err error) {
	names := m.cfg.Store.GatewayNames()
	ctx, cancel := context.WithTimeout(ctx, differencesWait)
	defer cancel()
	var g errgroup.Group
	for id, l := range m.measure() {
		i := slices.IndexFunc(peers, func(p api.SyncPeer) bool { return p.ID == id.String() })
		if i < 0 {
			continue
		}
		p := &peers[i]
		if p.Linked && p.Ahead > 0 {
			g.Go(func() error {
				// Has stays nil if the peer does not answer.
				if d, err := kindDifferences.Call(ctx, m.cfg.Mesh, id, m.cfg.Store.Digest()); err == nil {
					p.Has = d.describe(names)
				}
				return nil
			})
		}
		if p.Behind > 0 {
			d, failed := m.lackedBy(l.digest)
			p.Lacks = d.describe(names)
			if err == nil {
				err = failed
			}
		}
	}
	return errors.Join(err, g.Wait())
}

func (d differences) describe(names map[gateway.ID]string) *api.SyncObjects {
	out := &api.SyncObjects{Objects: []api.SyncObject{}, Total: d.Total}
	for _, x := range d.First {
		out.Objects = append(out.Objects, api.SyncObject{
			Kind:    x.Kind,
			Name:    x.Name,
			Change:  x.Change,
			Fields:  x.Fields,
			Revokes: x.Revokes,
			Gateway: cmp.Or(names[x.By], x.By.String()),
			At:      second(x.At),
		})
	}
	return out
}
