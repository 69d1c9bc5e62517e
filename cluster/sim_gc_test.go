package cluster

import (
	"context"
	"errors"
	"slices"

	"gatemesh/cluster/crdt"
)

// collect lets a gateway acknowledge tombstones and purge those that all have.
func (w *world) collect(g *testGateway) {
	if g.store == nil || g.full {
		return
	}
	g.risky(func() { w.check(g.store.AcknowledgeTombstones(context.Background(), 0)) })
	w.note("gateway %d collects", g.i)
}

// remove ends the membership of a gateway that is gone for good.
func (w *world) remove(dead *testGateway) {
	for _, g := range w.living() {
		if g.store == nil || g.full {
			continue
		}
		if err := g.store.RemoveGateway(context.Background(), dead.node); !errors.Is(err, ErrNotFound) {
			w.check(err)
		}
		g.look()
		return
	}
}

// bury records the tombstones that all disks had at some time. Only these may be purged, and their entities must not
// come back. A disk that is rolled back behind one needs a full sync, and the others need not wait for it.
func (w *world) bury() {
	w.journal.deaths = slices.DeleteFunc(w.journal.deaths, func(d death) bool {
		missing := false
		for _, g := range w.living() {
			d.had[g] = d.had[g] || g.covers(&d.PlacedCell)
			missing = missing || !d.had[g]
		}
		if !missing {
			w.gone[d.Ref] = append(w.gone[d.Ref], d.PlacedCell)
		}
		return !missing
	})
}

// buried reports whether a disk knows of a deletion, once on all disks, that ended a generation.
func (g *testGateway) buried(r ref, life uint64) bool {
	return slices.ContainsFunc(g.w.gone[r], func(d crdt.PlacedCell) bool {
		return d.Cell.Field == existence && life <= d.Cell.Generation && g.knows(&d.Cell)
	})
}

// removed reports whether a disk knows of a removal, once on all disks, that supersedes a cell of a set or is that cell.
func (g *testGateway) removed(r ref, c *cell) bool {
	return slices.ContainsFunc(g.w.gone[r], func(d crdt.PlacedCell) bool {
		return d.Cell.IsRemoval() && d.Cell.Field == c.Field && d.Cell.Generation == c.Generation && d.Cell.Rank >= c.Rank && g.knows(&d.Cell)
	})
}

// knows reports whether a disk's version vector covers a cell.
func (g *testGateway) knows(c *cell) bool {
	return crdt.DecodeHead(g.disk[string(crdt.HeadKey(c.Stamp.Replica))]).Seq >= c.Seq
}
