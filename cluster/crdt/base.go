package crdt

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"gatemesh/internal/epoch"
)

// A replica enters a renewal by replacing its cells with a base: all cells of a replica that has entered the renewal
// already. Of its former cells it keeps only its own writes that the base lacks, because it cannot tell any others from
// forgeries. Every other member does the same, and so supplies its own writes again. The schema keeps aside what is
// dropped, because an author may never return.
//
// A thief may have overwritten such a write, and only the winner of a field is stored. So a replica sets aside each of
// its own cells that another replica displaces, and merges those cells again when it enters a renewal.
//
// After concurrent renewals neither replica's cells are a base for the other. The result is then the union of both,
// without the cells that one side did not know and whose writer that side's renewal does not list.

const (
	maxBases = 2 // incoming bases that are collected at once
	// basePatience is how many other bases are turned away before one that makes no progress is given up.
	basePatience = 4
	baseBatch    = 64      // entities of one transaction
	maxBaseSize  = 4 << 30 // bytes of the cells of one base
)

// base is a delta with all cells, in memory.
type base struct {
	secrets  []epoch.Secret
	entities map[Ref]*Entity
	vector   Vector
	purged   Vector // see Head.Purged
	size     int64  // bytes of the cells
	next     uint64 // next part expected
	refused  int    // bases turned away since the last part
}

// incomingBases collects bases until one is complete.
type incomingBases struct {
	mu       sync.Mutex // guards the fields below
	byDelta  map[uint64]*base
	entering bool // a complete base is being applied
}

// begin starts to collect a delta, unless enough others are under way.
func (in *incomingBases) begin(delta uint64, secrets []epoch.Secret) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.byDelta == nil {
		in.byDelta = map[uint64]*base{}
	}
	if in.entering || in.byDelta[delta] != nil {
		return
	}
	if len(in.byDelta) == maxBases {
		maps.DeleteFunc(in.byDelta, func(_ uint64, b *base) bool { b.refused++; return b.refused > basePatience })
	}
	if len(in.byDelta) < maxBases {
		in.byDelta[delta] = &base{secrets: secrets, entities: map[Ref]*Entity{}, vector: Vector{}, purged: Vector{}}
	}
}

// add collects a part, and reports whether the part belongs to a base. With the last part it returns the base; the
// caller must then call finish. The error wraps ErrTooLarge.
func (in *incomingBases) add(p *part, kinds Kinds) (complete *base, ok bool, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	b := in.byDelta[p.delta]
	if b == nil || p.index < b.next {
		return nil, b != nil, nil
	}
	if p.index > b.next || !p.from.isEmpty() {
		delete(in.byDelta, p.delta)
		return nil, true, nil
	}
	b.next++
	b.refused = 0
	maps.Copy(b.vector, p.to)
	maps.Copy(b.purged, p.purged)
	for _, c := range p.cells {
		b.size += int64(len(c.Ref) + len(c.Cell.Raw) + cellOverhead)
		if b.entities[c.Ref] == nil {
			b.entities[c.Ref] = &Entity{}
		}
		if !kinds.Of(c.Ref).rejects(c.Ref, &c.Cell) {
			b.entities[c.Ref].Merge(c.Cell)
		}
	}
	if b.size > maxBaseSize || len(b.vector) > maxAdvances {
		delete(in.byDelta, p.delta)
		return nil, true, fmt.Errorf("the data of a new epoch is %w", ErrTooLarge)
	}
	if !p.last {
		return nil, true, nil
	}
	in.byDelta = nil
	in.entering = true
	return b, true, nil
}

func (in *incomingBases) finish() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.entering = false
}

// enterable returns the renewals that a base with the given secrets would let the replica enter. It returns nil if a
// secret belongs to no renewal of the chain: the sender has then entered a renewal that this replica ignores.
func (e Epochs) enterable(secrets []epoch.Secret) []*epoch.Epoch {
	theirs := Epochs{Chain: e.Chain, secrets: secrets}.Entered()
	if len(theirs) < len(secrets) {
		return nil
	}
	return e.notFollowed(theirs, e.Entered())
}

// replacement is the state of replacing this replica's cells by a base.
type replacement struct {
	*base
	store        *Store
	ours, theirs Vector
	// Renewals that only this replica has entered, and those that only the sender has entered. The first list is empty
	// unless renewals were concurrent.
	onlyOurs, onlyTheirs []*epoch.Epoch
	displaced            map[Ref][]Cell
	lacksPurged          bool // the base does not cover a cell that this replica has purged

	kept    Vector // this gateway's own writes that remain
	dropped int    // cells of other gateways that the base does not cover
}

// enterBase replaces the cells in several transactions. From the first to the last of them the replica exchanges no
// cells, and still awaits the renewal. So after a crash it starts again with the next base.
func (s *Store) enterBase(b *base) error {
	defer s.bases.finish()
	x := &replacement{base: b, store: s, ours: Vector{}, theirs: b.vector, kept: Vector{}}
	if err := s.receive(x.start); err != nil || len(x.onlyTheirs) == 0 {
		return err
	}
	refs, err := x.survey()
	if err == nil {
		err = inBatches(s, refs, baseBatch, x.replace)
	}
	if err == nil {
		replicas := maps.Clone(x.ours)
		maps.Copy(replicas, x.theirs)
		err = inBatches(s, slices.Collect(maps.Keys(replicas)), MaxReplicas, x.resetHead)
	}
	if err == nil {
		err = s.receive(x.finish)
	}
	if err != nil {
		return err
	}
	s.log.Info("entered a new epoch", "epoch", x.onlyTheirs[0].ID)
	if x.dropped > 0 {
		s.log.Warn("dropped changes that the new epoch does not contain; members send their own changes again",
			"cells", x.dropped,
			"hint", "`gatemesh cluster conflicts` lists the changes that are still missing")
	}
	s.NotifyChanged()
	return s.receive(func(t *Tx) error { return s.acknowledge(t, 0, true) })
}

// inBatches calls do for each element, in transactions of at most size elements.
func inBatches[T any](s *Store, all []T, size int, do func(*Tx, T) error) error {
	return submitInBatches(s.receive, all, size, do)
}

// submitInBatches is like inBatches, but runs each transaction with submit.
func submitInBatches[T any](submit func(func(*Tx) error) error, all []T, size int, do func(*Tx, T) error) error {
	for some := range slices.Chunk(all, size) {
		err := submit(func(t *Tx) error {
			for _, v := range some {
				if err := do(t, v); err != nil {
					return err
				}
			}
			return nil
		})
		if errors.Is(err, ErrTooLarge) && len(some) > 1 {
			err = submitInBatches(submit, some, len(some)/2, do)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// start stops the exchange of cells, unless the base has become useless meanwhile.
func (x *replacement) start(t *Tx) error {
	was, err := ReadEpochs(t)
	x.onlyTheirs = was.enterable(x.secrets)
	if err != nil || len(x.onlyTheirs) == 0 {
		return err
	}
	x.onlyOurs = was.notFollowed(was.Entered(), Epochs{Chain: was.Chain, secrets: x.secrets}.Entered())
	e := was
	e.partial = true
	return t.setEpochs(was, e)
}

// survey reads the vector and the displaced cells, and returns the entities that may change. Records of dropped writes
// come first, and then conflicts. Replacing the other entities writes new records and conflicts, which must not be
// dropped afterwards.
func (x *replacement) survey() (refs []Ref, err error) {
	differ := map[Ref]bool{}
	for r := range x.entities {
		differ[r] = true
	}
	err = x.store.read(func(txn Snapshot) error {
		heads, err := ReadHeads(txn)
		for a, h := range heads {
			x.ours[a] = h.Seq
			x.lacksPurged = x.lacksPurged || h.Purged > x.theirs[a]
		}
		x.displaced = map[Ref][]Cell{}
		return errors.Join(err, EachEntity(txn, nil, func(r Ref, e *Entity) error {
			b := x.entities[r]
			differ[r] = b == nil ||
				!slices.EqualFunc(e.Cells, b.Cells, func(a, b Cell) bool { return a.Compare(&b) == 0 })
			return nil
		}), eachDisplaced(txn, func(d displacedCell) {
			x.displaced[d.Ref] = append(x.displaced[d.Ref], d.Cell)
			differ[d.Ref] = true
		}))
	})
	var records, conflicts []Ref
	for _, r := range sortedKeys(differ) {
		switch {
		case !differ[r]:
		case r.Kind() == KindDropped:
			records = append(records, r)
		case r.Kind() == KindConflict:
			conflicts = append(conflicts, r)
		default:
			refs = append(refs, r)
		}
	}
	return slices.Concat(records, conflicts, refs), err
}

// holds reports whether the entity has exactly this cell.
func (e *Entity) holds(c *Cell) bool {
	stored := e.Get(c.Field)
	return stored != nil && stored.Compare(c) == 0
}

// listed reports whether all the renewals list the gateway of a replica.
func listed(id ReplicaID, renewals []*epoch.Epoch) bool {
	return !slices.ContainsFunc(renewals, func(r *epoch.Epoch) bool { return !r.Lists(id.Node()) })
}

// side is one of two replicas that have entered concurrent renewals, with its cells of one entity.
type side struct {
	*Entity
	vector   Vector
	renewals []*epoch.Epoch // that only this side has entered
}

// excludes reports whether the side refuses a cell of the other side.
func (s side) excludes(c Cell) bool {
	return !s.holds(&c) && !s.vector.Has(&c) && !listed(c.Stamp.Replica, s.renewals)
}

// survivors returns the cells of s that remain in the union with o. A cell that o has seen and no longer has was
// superseded or purged. It remains only if o has a cell that s excludes, which may be the superseding one.
func (s side) survivors(o side) []Cell {
	restore := slices.ContainsFunc(o.Cells, s.excludes)
	return slices.DeleteFunc(slices.Clone(s.Cells), func(c Cell) bool {
		return o.excludes(c) || (!restore && !o.holds(&c) && o.vector.Has(&c))
	})
}

// replace gives an entity the cells of the base, and this gateway's own writes that the base does not cover.
func (x *replacement) replace(t *Tx, r Ref) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	theirs := side{&Entity{}, x.theirs, x.onlyTheirs}
	if b := x.entities[r]; b != nil {
		theirs.Entity = b
	}
	taken := theirs.Cells
	var stay []Cell // our cells that remain in the union after concurrent renewals
	if ours := (side{e, x.ours, x.onlyOurs}); len(x.onlyOurs) > 0 {
		taken, stay = theirs.survivors(ours), ours.survivors(theirs)
	}
	own, lost, err := x.ownWrites(t, r, e, slices.Concat(taken, stay))
	if err != nil {
		return err
	}
	own, excess := splitExcess(e, slices.Concat(taken, stay), own)
	lost = append(lost, excess...)

	drop := Drop{Renewal: x.onlyTheirs[0], Ref: r, Was: e.Clone(), Own: lost}
	drop.Purged = x.purgedTombstones(e, slices.Concat(taken, own))

	// The transaction has no room to set these aside.
	gone := map[string]bool{}
	for _, c := range excess {
		gone[c.Field] = gone[c.Field] || e.holds(&c)
	}
	if err := t.dropFields(r, gone); err != nil {
		return err
	}

	if drop.Others, err = x.dropOthers(t, r, e, slices.Concat(taken, stay, own)); err != nil {
		return err
	}
	drop.Others = slices.DeleteFunc(drop.Others, func(c Cell) bool { return containsCell(lost, &c) })
	for _, c := range taken {
		if err := errors.Join(x.store.detectRollback(t, []PlacedCell{{r, c}}), t.applyReceived(r, c)); err != nil {
			return err
		}
	}
	for _, c := range own {
		x.kept[c.Stamp.Replica] = max(x.kept[c.Stamp.Replica], c.Seq)
		if err := t.apply(r, c); err != nil {
			return err
		}
	}
	err = t.listConflicts()
	if err == nil && len(drop.Others)+len(drop.Own)+len(drop.Purged) > 0 {
		err = t.schema.Dropped(t, drop)
		t.losses = nil // what the schema keeps of a deleted entity is no concurrent write
	}
	if t.seq > 0 {
		x.kept[t.Replica] = t.seq
	}
	return err
}

// roomForSchema is the number of bytes that splitExcess leaves in an entity for the writes of [Schema.Dropped].
const roomForSchema = 16 << 10

// splitExcess divides this gateway's writes to the entity e into those that fit beside the other cells, and the rest. An
// entity that is too large would keep the replica out of the renewal for good.
func splitExcess(e *Entity, others, own []Cell) (fitting, excess []Cell) {
	const limit = maxMergedEntity - roomForSchema
	if (&Entity{others}).Size()+(&Entity{own}).Size() <= limit {
		return own, nil
	}

	var merged Entity
	for _, c := range others {
		merged.Merge(c)
	}

	// First the writes that may take something away from the base, and last those that have been displaced.
	order := func(c Cell) int {
		switch {
		case !e.holds(&c):
			return 2
		case c.InSet() && merged.Get(c.Field) == nil:
			return 1
		}
		return 0
	}
	slices.SortStableFunc(own, func(a, b Cell) int { return cmp.Compare(order(a), order(b)) })

	size := merged.Size()
	for _, c := range own {
		growth := len(c.Raw)
		if old := merged.Get(c.Field); old != nil {
			growth -= len(old.Raw)
		}

		if growth > 0 && size+growth > limit {
			excess = append(excess, c)
			continue
		}

		fitting = append(fitting, c)
		if taken, _ := merged.Merge(c); taken {
			size += growth
		}
	}
	return fitting, excess
}

// Drop is what a replica has dropped from one entity while it entered a renewal.
type Drop struct {
	Renewal *epoch.Epoch
	Ref     Ref
	Was     *Entity // the entity before the renewal
	Others  []Cell  // the cells that came from other replicas, and that the base does not cover
	Own     []Cell  // this gateway's writes that it may not supply again
	// stand-ins, without stamp and seq, for the purged tombstones that the base lacks; a deletion comes first
	Purged []Cell
}

// purgedTombstones returns a tombstone for each creation and addition that the entity e is about to get, although this
// replica has covered it and has nothing that supersedes it. The creation or addition was undone, then, and the
// tombstone has been purged.
func (x *replacement) purgedTombstones(e *Entity, incoming []Cell) (tombstones []Cell) {
	if !x.lacksPurged {
		return nil
	}
	after := Entity{}
	for _, c := range incoming {
		after.Merge(c)
	}
	for _, c := range after.Cells {
		isCreation := c.Field == "" && c.Generation%2 == 1
		if !(isCreation || c.IsAddition()) || !x.ours.Has(&c) {
			continue
		}
		switch wins, _ := e.Clone().Merge(c); {
		case !wins:
		case isCreation:
			tombstones = append(tombstones, Cell{Generation: c.Generation + 1})
		default:
			tombstones = append(tombstones, Cell{
				Field: c.Field, Generation: c.Generation, Rank: c.Rank + removalStep, Value: c.Value,
			})
		}
	}
	return tombstones
}

func containsCell(cells []Cell, c *Cell) bool {
	return slices.ContainsFunc(cells, func(o Cell) bool { return o.Field == c.Field && o.Compare(c) == 0 })
}

// dropOthers drops the cells of an entity that are not among the given ones. It returns those that the base does not
// cover, by field.
func (x *replacement) dropOthers(t *Tx, r Ref, e *Entity, remain []Cell) (uncovered []Cell, err error) {
	for i := len(e.Cells) - 1; i >= 0; i-- {
		c := e.Cells[i]
		if containsCell(remain, &c) {
			continue
		}
		if !x.theirs.Has(&c) {
			uncovered = append(uncovered, c)
		}
		// the base may be a thief's, if this replica has missed a further renewal
		if err := t.drop(r, e, i); err != nil {
			return nil, err
		}
	}
	if !t.schema.Kinds.Of(r).NotSetAside {
		x.dropped += len(uncovered)
	}
	slices.Reverse(uncovered)
	return uncovered, nil
}

// ownWrites returns this gateway's writes to an entity that the base does not cover: those that remain, and those that
// are lost. The parameter others holds the cells that the entity gets besides.
func (x *replacement) ownWrites(t *Tx, r Ref, e *Entity, others []Cell) (own, lost []Cell, err error) {
	own = slices.Clone(x.displaced[r])
	for _, c := range e.Cells {
		if written, err := t.wrote(r, &c); err != nil {
			return nil, nil, err
		} else if written {
			own = append(own, c)
		}
	}
	rest := Entity{}
	for _, c := range others {
		rest.Merge(c)
	}
	own = slices.DeleteFunc(own, func(c Cell) bool { return x.theirs.Has(&c) || rest.holds(&c) })
	if r.Kind() == KindAck || (r.Kind() == KindConflict && !isOwnConflict(e, t.Replica)) {
		return nil, nil, nil // derived from cells that may be forged
	}
	generation := rest.Generation()
	for _, c := range own {
		if c.Field == "" {
			generation = max(generation, c.Generation)
		}
	}
	kind := t.schema.Kinds.Of(r)
	own = slices.DeleteFunc(own, func(c Cell) bool {
		// A field of a generation that nobody has created would win over all later writes. It may wait for the
		// creation, which another member may still send, only if the entity is otherwise unknown, and if the clock is
		// about to pass the generation.
		waits := len(rest.Cells) == 0 && generation == 0 && c.Generation < t.stampLimit
		gone := (c.Generation > generation && !waits) || (kind.NeedsEpoch != nil && kind.NeedsEpoch(r.ID(), &c))
		if gone {
			lost = append(lost, c)
		}
		return gone
	})
	return own, lost, nil
}

// isOwnConflict reports whether a conflict is resolved, or is about a write of the given replica's gateway. The
// gateways of other writes list them again.
func isOwnConflict(e *Entity, self ReplicaID) bool {
	l, ok := DecodeConflict(e)
	return !ok || l.Cell.Stamp.Replica.Node() == self.Node()
}

// resetHead sets the vector's entry of a replica to what the cells now cover.
func (x *replacement) resetHead(t *Tx, id ReplicaID) error {
	h, err := t.head(id)
	if err != nil {
		return err
	}
	if len(x.onlyOurs) == 0 {
		h.Purged = 0
	}
	ours, theirs := x.ours[id], x.theirs[id]
	switch {
	case id == t.Replica: // no number may be used twice
		if theirs > h.Seq {
			x.store.suspectClone(id)
		}
		h.Purged = min(max(h.Purged, x.purged[id]), h.Seq)
		t.SetHead(id, h)
		return nil
	case len(x.onlyOurs) == 0:
		ours = 0
	case !listed(id, x.onlyOurs):
		theirs = min(theirs, x.ours[id])
	}
	if !listed(id, x.onlyTheirs) {
		ours = min(ours, x.theirs[id])
	}
	h.Seq = max(ours, theirs, x.kept[id])
	h.Purged = min(max(h.Purged, x.purged[id]), h.Seq)
	t.SetHead(id, h)
	return nil
}

// finish stores the secrets, which completes the replacement.
func (x *replacement) finish(t *Tx) error {
	was, err := ReadEpochs(t)
	if err != nil {
		return err
	}
	if len(x.onlyOurs) == 0 { // the base was a full sync
		if err := x.store.endFullSync(t); err != nil {
			return err
		}
	}
	gained := slices.DeleteFunc(was.notFollowed(was.Chain.All(), was.Entered()), func(r *epoch.Epoch) bool {
		return !r.Renews() || len(was.notFollowed([]*epoch.Epoch{r}, x.onlyTheirs)) > 0
	})
	return errors.Join(t.setEpochs(was, was.with(x.secrets)), t.schema.Entered(t, gained, x.kept.above(x.theirs)))
}
