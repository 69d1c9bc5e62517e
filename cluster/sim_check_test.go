package cluster

import (
	"bytes"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"gatemesh/cluster/crdt"
)

// cellJournal holds all cells that any gateway ever wrote to a disk.
type cellJournal struct {
	authors []crdt.ReplicaID
	by      map[crdt.ReplicaID]*authored
	deaths  []*death // that may not be purged yet
}

// death is the deletion of a generation or the removal of an element, and which disks ever had it.
type death struct {
	crdt.PlacedCell
	had map[*testGateway]bool

	// Only with churn; see ends.
	seen  crdt.Vector // of the writer
	least crdt.Vector // what all disks covered that have been without the tombstone; nil: none has
}

// authored is what one replica wrote.
type authored struct {
	head  uint64                       // highest seq
	cells map[uint64][]crdt.PlacedCell // by seq
	dots  map[string]*dotRecord        // by their keys
}

type dotRecord struct{ raw []byte }

func (j *cellJournal) init() { j.by = map[crdt.ReplicaID]*authored{} }

func (j *cellJournal) of(a crdt.ReplicaID) *authored {
	if j.by[a] == nil {
		j.by[a] = &authored{cells: map[uint64][]crdt.PlacedCell{}, dots: map[string]*dotRecord{}}
		j.authors = append(j.authors, a)
	}
	return j.by[a]
}

// acknowledged is a cell whose writer was told that it is durable.
type acknowledged struct {
	crdt.PlacedCell
	by      *testGateway
	what    string
	away    bool // the writer's disk was rolled back
	excused bool // no disk has it any more
}

// covers reports whether a disk has a cell, or one that supersedes it.
func (g *testGateway) covers(r *crdt.PlacedCell) bool {
	e := g.entity(r.Ref)
	if r.Cell.Generation < e.Generation() && !r.Cell.IsLasting() {
		return true
	}
	c := e.Get(r.Cell.Field)
	return (c != nil && c.Compare(&r.Cell) >= 0) || (!r.Cell.IsLasting() && g.knowsDeletion(r.Ref, r.Cell.Generation)) || g.removed(r.Ref, &r.Cell)
}

// acknowledge checks that an edit is on its writer's disk, and remembers it.
func (w *world) acknowledge(g *testGateway, what string, wants []want) {
	for _, x := range wants {
		e := g.entity(x.ref())
		if !x.ok(e) {
			w.fail("gateway %d was told that it %s, but does not have it", g.i, what)
		}
		for _, c := range e.Cells {
			if crdt.BaseField(c.Field) == x.field {
				w.acked = append(w.acked, acknowledged{PlacedCell: crdt.PlacedCell{Ref: x.ref(), Cell: c}, by: g, what: what})
			}
		}
	}
}

// excuse is called when a disk was rolled back or lost: what only it had is gone.
func (w *world) excuse() {
	for i := range w.acked {
		a := &w.acked[i]
		a.away = a.away || !a.by.covers(&a.PlacedCell)
		a.excused = a.excused || !slices.ContainsFunc(w.all, func(g *testGateway) bool { return g.covers(&a.PlacedCell) })
	}
}

// examine checks the invariants that must always hold for a gateway.
func (w *world) examine(g *testGateway) {
	if w.retention != nil {
		w.retention.examine(g)
	}
	if w.theft != nil {
		w.theft.examine(g)
		return
	}
	w.known(g)
	w.notePurgeable()
	if w.churn {
		w.notePurges(g)
		w.stayDeparted(g)
	}
	w.vector(g)
	w.stayDeleted(g, g)
	for i := range w.acked {
		if a := &w.acked[i]; a.by == g && !a.away && !g.covers(&a.PlacedCell) {
			w.fail("gateway %d was told that it %s, and has it no more", g.i, a.what)
		}
	}
	for r, d := range g.cells {
		life := d.entity.Generation()
		if !d.entity.Alive() && g.knowsDeletion(r, g.lives[r]) {
			continue // edits or earlier deletions of a purged entity
		}
		// stayDeleted has checked a life that follows a purge.
		if life < g.lives[r] && !g.knowsDeletion(r, g.lives[r]) {
			w.fail("gateway %d: life %d of %q after %d", g.i, life, r, g.lives[r])
		}
		g.lives[r] = life
	}
	if g.store != nil && g.calm && hooks(g.store).LastStamp() > crdt.WallTime(g.now().Add(crdt.MaxOffset))+1<<10 {
		w.fail("gateway %d: its clock followed another beyond %v", g.i, crdt.MaxOffset)
	}
}

// indexedCells returns the cells that the dots on a disk lead to, and checks that each dot leads to a cell.
func (w *world) indexedCells(g *testGateway) (cells []crdt.PlacedCell) {
	for k := range g.disk {
		if k[0] != crdt.AtDot {
			continue
		}
		a, seq, r, _ := crdt.CutDot([]byte(k))
		before := len(cells)
		for _, c := range g.entity(r).Cells {
			if c.Stamp.Replica == a && c.Seq == seq {
				cells = append(cells, crdt.PlacedCell{Ref: r, Cell: c})
			}
		}
		if len(cells) == before {
			w.fail("gateway %d: the dot %q is of no cell", g.i, k)
		}
	}
	return cells
}

// known checks that every cell on a disk was written by its replica and that no dot was used twice, and records new
// cells.
func (w *world) known(g *testGateway) {
	own := map[crdt.ReplicaID]uint64{} // heads before
	for _, p := range w.indexedCells(g) {
		r, c := p.Ref, &p.Cell
		a, seq, field := c.Stamp.Replica, c.Seq, c.Field
		k := string(crdt.DotKey(r, c)) + field
		by := w.journal.of(a)
		if d := by.dots[k]; d != nil {
			if !bytes.Equal(d.raw, c.Raw) {
				w.fail("gateway %d: seq %d of %s stands for two transactions", g.i, seq, name(a))
			}
			continue
		}
		head, met := own[a]
		if !met {
			head = by.head
			own[a] = head
		}
		if a.Node() != g.node || seq <= head {
			w.fail("gateway %d: seq %d of %s has a cell of %q that its author did not write", g.i, seq, name(a), r)
		}
		by.dots[k] = &dotRecord{c.Raw}
		by.cells[seq] = append(by.cells[seq], crdt.PlacedCell{Ref: r, Cell: *c})
		if isDeath(c) {
			d := &death{PlacedCell: p, had: map[*testGateway]bool{}, seen: g.heads()}
			w.journal.deaths = append(w.journal.deaths, d)
		}
		by.head = max(by.head, seq)
	}
	for _, a := range w.journal.authors {
		if h := crdt.DecodeHead(g.disk[string(crdt.HeadKey(a))]); a.Node() == g.node {
			w.journal.of(a).head = max(w.journal.of(a).head, h.Seq)
		}
	}
}

func name(a crdt.ReplicaID) string { return fmt.Sprintf("%x/%x", a[7:8], a[16:18]) }

// vector checks that a gateway has everything that its version vector claims.
func (w *world) vector(g *testGateway) {
	for _, a := range w.journal.authors {
		h := crdt.DecodeHead(g.disk[string(crdt.HeadKey(a))])
		by := w.journal.of(a)
		for seq := uint64(1); seq <= h.Seq; seq++ {
			for i := range by.cells[seq] {
				if r := &by.cells[seq][i]; !g.covers(r) {
					w.fail("gateway %d claims seq %d of %s but lacks its cell %q of %q", g.i, seq, name(a), r.Cell.Field, r.Ref)
				}
			}
		}
	}
}

// equal checks the invariants that must hold after all have synchronized.
func (w *world) equal() {
	left := w.living()
	var stores []*Store
	for _, g := range left {
		stores = append(stores, g.store)
		if !bytes.Equal(g.store.Digest(), left[0].store.Digest()) {
			w.fail("after quiet, the digest of gateway %d differs", g.i)
		}
		for i := range w.acked {
			if a := &w.acked[i]; !a.excused && !g.covers(&a.PlacedCell) {
				w.fail("after quiet, gateway %d lacks what %d was told: it %s", g.i, a.by.i, a.what)
			}
		}
		w.stayDeleted(left[0], g)
		for n := range g.departed {
			if !left[0].store.Departed(n) {
				w.fail("after quiet, gateway %s is no longer departed", n)
			}
		}
	}
	for _, s := range stores {
		checkConsistent(reporter{}, s)
	}
	same(reporter{}, stores...)
	w.addresses(left[0])
}

// addresses checks that no two devices share an address, and that each has one of each family.
func (w *world) addresses(g *testGateway) {
	seen := map[netip.Addr]string{}
	for _, d := range g.store.Devices() {
		if len(d.Addresses) != len(families) {
			w.fail("after quiet, %s has the addresses %v", d.Name, d.Addresses)
		}
		for _, a := range d.Addresses {
			if seen[a] != "" {
				w.fail("%s and %s have %v", seen[a], d.Name, a)
			}
			seen[a] = d.Name
		}
	}
}

// reporter turns the failures of test helpers into violations.
type reporter struct{ testing.TB }

func (reporter) Helper()                     {}
func (reporter) Error(a ...any)              { panic(violation(fmt.Sprint(a...))) }
func (reporter) Errorf(f string, a ...any)   { panic(violation(fmt.Sprintf(f, a...))) }
func (r reporter) Fatal(a ...any)            { r.Error(a...) }
func (r reporter) Fatalf(f string, a ...any) { r.Errorf(f, a...) }
func (r reporter) FailNow()                  { r.Error("failed") }
