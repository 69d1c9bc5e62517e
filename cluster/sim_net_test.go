package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"time"
)

func (w *world) linked(a, b *testGateway) bool {
	return a != b && a.store != nil && b.store != nil && a.side == b.side && (w.theft == nil || !(a.refuses(b) || b.refuses(a)))
}

// lag returns the delay of a message.
func (w *world) lag() time.Duration {
	if w.chance(0.1) {
		return w.upTo(5 * w.params.delay)
	}
	return w.upTo(w.params.delay)
}

// ask sends a gateway's digest to a random other one, which answers with a delta.
func (w *world) ask(g *testGateway) { w.askOf(g, pick(w, w.all...)) }

func (w *world) askOf(g, of *testGateway) {
	if !w.linked(g, of) || w.chance(w.params.loss) {
		return
	}
	digest := bytes.Clone(g.store.Digest())
	w.after(w.lag(), func() {
		if w.linked(g, of) {
			of.heard[g.i] = digest
			w.send(of, g, digest)
		}
	})
}

// push sends what others lack according to their last known digests.
func (w *world) push(g *testGateway) {
	for _, to := range w.all {
		if w.linked(g, to) && w.chance(0.6) {
			w.send(g, to, g.heard[to.i])
		}
	}
}

// send sends a delta. The connection may break before its end.
func (w *world) send(g, to *testGateway, digest []byte) {
	end := -1
	if w.chance(w.params.tear) {
		end = w.rnd.IntN(4)
	}
	var lag time.Duration
	n := 0
	for part, err := range g.store.Delta(digest) {
		if len(digest) == 0 && w.theft != nil && errors.Is(err, ErrOtherEpoch) {
			break // a gateway that has crashed while taking a base serves no empty store
		}
		w.check(err)
		if n == end {
			break
		}
		lag += w.lag() / 4 // mostly in order
		w.post(g, to, part, fmt.Sprint("part ", n), lag)
		n++
	}
	w.note("%d sends %d parts to %d, torn after %d", g.i, n, to.i, end)
	g.look() // it may have found out that it is a clone
}

// post sends a part, at random twice, late or never.
func (w *world) post(g, to *testGateway, part []byte, what string, lag time.Duration) {
	if w.chance(w.params.loss / 2) {
		return
	}
	if w.chance(w.params.double) {
		w.after(w.lag()*3, func() { w.deliver(g, to, part, what) })
	}
	if w.chance(0.1) {
		lag += w.lag() * 2
	}
	w.after(lag, func() { w.deliver(g, to, part, what) })
}

func (w *world) deliver(from, to *testGateway, part []byte, what string) {
	if to.store == nil || to.side != from.side || to.full || (w.theft != nil && to.refuses(from)) {
		return
	}
	var behind bool
	lives := to.risky(func() {
		var err error
		behind, err = to.store.Merge(part)
		w.check(err)
	})
	w.note("%d takes %s of %d, behind %v", to.i, what, from.i, behind)
	// Like package mesh, a gateway asks once for many parts. Otherwise the requests for a base, which has many parts, would multiply.
	// Histories without epochs and churn keep the random numbers that TestSimulatorPast depends on.
	if lives && behind && ((w.theft == nil && !w.churn) || !to.asking[from.i]) {
		to.asking[from.i] = true
		w.after(w.upTo(2*time.Second), func() {
			delete(to.asking, from.i)
			w.askOf(to, from)
		})
	}
}

// pull transfers a complete delta at once. If that shows the need for a full sync, the gateway asks the same peer again, as package
// mesh does. In a fixed order of peers it could otherwise get each full sync from a peer that has missed the purge, too.
func (w *world) pull(g, from *testGateway) {
	w.pullOnce(g, from)
	if requested, _ := hooks(g.store).WantsFullSync(); requested && w.churn {
		w.pullOnce(g, from)
	}
}

func (w *world) pullOnce(g, from *testGateway) {
	for part, err := range from.store.Delta(g.store.Digest()) {
		w.check(err)
		_, err = g.store.Merge(part)
		w.check(err)
	}
	from.look()
	g.look()
}

// quiet ends all faults, lets all gateways synchronize, and checks that they are equal.
func (w *world) quiet() {
	w.note("quiet")
	for _, g := range w.all {
		g.side = 0
		g.full = false
		if g.store == nil && !g.dead {
			g.start()
		}
	}
	for n := range 16 {
		if w.round() {
			w.equal()
			return
		}
		if n >= 8 && w.difference(w.awaitsRepair) == "" {
			w.repair()
		}
	}
	w.fail("the replicas do not become equal: %s", w.difference(nil))
}

// difference describes a cell that one gateway has and another lacks, or returns "". It skips the entities for which the function
// excused, which may be nil, returns true.
func (w *world) difference(excused func(*testGateway, ref) bool) string {
	for _, g := range w.living() {
		for _, o := range w.living() {
			for _, r := range sortedKeys(g.cells) {
				for _, c := range g.entity(r).Cells {
					x := o.entity(r).Get(c.Field)
					if (x == nil || x.Compare(&c) < 0) && (excused == nil || !excused(g, r)) {
						return fmt.Sprintf("%d has and %d lacks %q of %q, generation %d, rank %d, seq %d of %s",
							g.i, o.i, c.Field, r, c.Generation, c.Rank, c.Seq, name(c.Stamp.Replica))
					}
				}
			}
		}
	}
	return ""
}

// repair removes by buckets the differences between gateways with equal vectors.
func (w *world) repair() {
	left := w.living()
	for _, g := range left[1:] {
		if SameVector(g.store.Digest(), left[0].store.Digest()) {
			w.note("gateways 0 and %d compare", g.i)
			w.page(g, left[0])
			w.page(left[0], g)
		}
	}
}

// page copies cells of differing buckets.
func (w *world) page(from, to *testGateway) {
	theirs, theirErr := from.store.BucketHashes()
	ours, err := to.store.BucketHashes()
	if theirErr != nil || err != nil {
		return
	}
	for part, next := []byte(nil), []byte{}; next != nil; {
		part, next, err = from.store.RepairPage(ours.Diff(&theirs), next)
		if err == nil {
			_, err = to.store.RepairCells(part)
		}
		w.check(err)
	}
	to.look()
}

// round lets all pull from all once, and reports whether nothing is left to do.
func (w *world) round() bool {
	left := w.living()
	for _, g := range left {
		for _, of := range left {
			if g != of {
				w.pull(g, of)
			}
		}
	}
	for _, g := range left[1:] {
		if !bytes.Equal(g.store.Digest(), left[0].store.Digest()) {
			return false
		}
	}
	before := left[0].store.Digest()
	left[0].impatient()
	left[0].look()
	return bytes.Equal(before, left[0].store.Digest())
}
