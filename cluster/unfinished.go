package cluster

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// StallTime is how long a gateway waits for the next part of a change before it takes the change to have stopped.
const StallTime = 10 * time.Second

// An UnfinishedChange is the change of a Job, of which this gateway has some parts but not all.
type UnfinishedChange struct {
	Job     Job
	Actor   string     // Actor.Name; "": unknown
	Gateway gateway.ID // its writer
	Began   time.Time
	// Stopped says that the writer has given up, or that no part has arrived for StallTime or since the store was opened.
	// Otherwise the change is still running.
	Stopped bool

	log      *receivedLog
	lastPart uint32
}

// A dot identifies a transaction.
type dot struct {
	replica crdt.ReplicaID
	seq     uint64
}

func dotOf(c *cell) dot { return dot{c.Stamp.Replica, c.Seq} }

// A receivedLog holds the records of a change that are not in effect.
//
// An end record takes effect once a complete delta has brought it. Until then, cells of the parts before it may be missing:
// a delta can break off within a transaction, and its parts can be lost. A complete delta has all that the end's writer had
// of those parts, even if no vector covers them because their own writer has died during a transfer.
type receivedLog struct {
	id    changeID
	job   Job
	actor string
	began crdt.Stamp
	heard time.Time // when the last record arrived; zero: before the store was opened

	parts    map[uint32]dot
	ends     map[uint32]dot
	stopped  bool
	entities map[ref]*undoneEntity
}

// undoneEntity is what a receivedLog knows of one entity.
type undoneEntity struct {
	replaced [][]byte // encoded entities
	version  uint64   // the undoIndex.version at which the entity or these cells have last changed
}

// add adds a record. It ignores one that is deleted, malformed or still incomplete.
func (l *receivedLog) add(id undoID, e *entity, version uint64) {
	if !e.Alive() {
		return
	}

	created := e.Get(existence)
	switch id.role {
	case undoStop:
		l.stopped = true

	case undoEnd:
		l.ends[id.part] = dotOf(created)

	case undoPart:
		rec, err := decodeUndoRecord(e)
		if _, known := l.parts[id.part]; known || err != nil {
			return
		}
		if len(l.parts) == 0 {
			l.job, l.actor, l.began = rec.Job, rec.Actor, created.Stamp
		}
		l.parts[id.part] = dotOf(created)
		l.addEntities(rec.Entities, version)
	}
}

func (l *receivedLog) addEntities(all []replacedCells, version uint64) {
	for _, x := range all {
		r, rest, ok := crdt.CutRef(x.Ref)
		if !ok || len(rest) > 0 || !decidesFlows(r) {
			continue
		}

		if l.entities[r] == nil {
			l.entities[r] = new(undoneEntity)
		}
		l.entities[r].replaced = append(l.entities[r].replaced, x.Cells)
		l.entities[r].version = version
	}
}

// endInEffect returns the greatest part up to which the change is in effect. ok is false if no end is in effect.
func (l *receivedLog) endInEffect(s *Store, txn snapshot) (last uint32, ok bool, err error) {
	for end, written := range l.ends {
		covered, err := s.HasReceived(txn, crdt.Vector{written.replica: written.seq})
		if err != nil {
			return 0, false, err
		}
		if covered {
			last, ok = max(last, end), true
		}
	}
	return last, ok, nil
}

// readUndoLog reads the records of a change, from the part "first" on. It returns nil if the change has no such part that
// is not in effect.
func (s *Store) readUndoLog(txn snapshot, change changeID, first uint32, version uint64) (*receivedLog, error) {
	l := &receivedLog{id: change, parts: map[uint32]dot{}, ends: map[uint32]dot{}, entities: map[ref]*undoneEntity{}}
	prefix := slices.Concat([]byte(crdt.KindPrefix(kindUndo)), []byte{byte(undoIDSize)}, change[:])
	err := crdt.EachEntity(txn, prefix, func(r ref, e *entity) error {
		if id, ok := parseUndoID(r); ok && id.part >= first {
			l.add(id, e, version)
		}
		return nil
	})
	if err != nil || len(l.parts) == 0 {
		return nil, err
	}

	end, hasEnded, err := l.endInEffect(s, txn)
	switch {
	case err != nil:
		return nil, err
	case !hasEnded:
		return l, nil
	case end >= l.lastPart():
		return nil, nil
	}
	return s.readUndoLog(txn, change, end+1, version)
}

func (l *receivedLog) lastPart() uint32 { return slices.Max(slices.Collect(maps.Keys(l.parts))) }

// undoIndex has the logs of the unfinished changes. The committer only notes what has changed, and readers bring the
// index up to date. The zero value is the index of a store that has just been opened.
type undoIndex struct {
	reading sync.Mutex // guards the fields below, and the logs; taken before mu
	logs    map[changeID]*receivedLog
	version uint64 // grows with each refresh

	mu    sync.Mutex // guards the fields below; never held during I/O
	idle  bool       // no change is unfinished, so only records are noted
	noted map[ref]time.Time
}

// note is called by the committer after each commit.
func (x *undoIndex) note(changes []crdt.ChangedEntity) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, c := range changes {
		isRecord := c.Ref.Kind() == kindUndo
		if !isRecord && (x.idle || !decidesFlows(c.Ref)) {
			continue
		}

		x.idle = false
		if x.noted == nil {
			x.noted = map[ref]time.Time{}
		}
		x.noted[c.Ref] = time.Now()
	}
}

// takeNoted returns what has changed since the last call, and whether the index is idle.
func (x *undoIndex) takeNoted() (noted map[ref]time.Time, idle bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	noted, x.noted = x.noted, nil
	return noted, x.idle
}

// refresh brings the logs up to date. After an error, the next call reads them all again. The caller holds x.reading.
func (x *undoIndex) refresh(s *Store) error {
	noted, idle := x.takeNoted()
	if idle {
		return nil
	}

	x.version++
	if err := s.View(func(txn snapshot) error { return x.read(s, txn, noted) }); err != nil {
		x.logs = nil
		return fmt.Errorf("read unfinished changes: %w", err)
	}

	x.mu.Lock()
	defer x.mu.Unlock()
	x.idle = len(x.logs) == 0 && len(x.noted) == 0
	return nil
}

// read applies the noted changes to the logs.
func (x *undoIndex) read(s *Store, txn snapshot, noted map[ref]time.Time) error {
	outdated := map[changeID]bool{} // the logs that are read again as a whole
	if x.logs == nil {
		x.logs = map[changeID]*receivedLog{}
		all := map[ref]struct{}{}
		txn.ListRefs(kindUndo, all)
		for r := range all {
			if id, ok := parseUndoID(r); ok {
				outdated[id.change] = true
			}
		}
	}

	heard := map[changeID]time.Time{}
	for r, at := range noted {
		id, isRecord := parseUndoID(r)
		if !isRecord {
			x.touch(r)
			continue
		}

		e, err := txn.Entity(r)
		if err != nil {
			return err
		}
		if e.Alive() && id.role == undoPart && at.After(heard[id.change]) {
			heard[id.change] = at
		}

		switch l := x.logs[id.change]; {
		case l != nil && e.Alive():
			l.add(id, e, x.version)
		case l != nil || e.Alive(): // a deletion makes no change unfinished
			outdated[id.change] = true
		}
	}

	for change, l := range x.logs {
		_, hasEnded, err := l.endInEffect(s, txn)
		if err != nil {
			return err
		}
		outdated[change] = outdated[change] || hasEnded
	}

	for change, is := range outdated {
		if !is {
			continue
		}
		if err := x.reread(s, txn, change); err != nil {
			return err
		}
	}

	for change, at := range heard {
		if l := x.logs[change]; l != nil {
			l.heard = at
		}
	}
	return nil
}

// touch records that an entity has changed.
func (x *undoIndex) touch(r ref) {
	for _, l := range x.logs {
		if e := l.entities[r]; e != nil {
			e.version = x.version
		}
	}
}

// reread replaces the log of a change.
func (x *undoIndex) reread(s *Store, txn snapshot, change changeID) error {
	l, err := s.readUndoLog(txn, change, 0, x.version)
	if err != nil || l == nil {
		delete(x.logs, change)
		return err
	}

	if old := x.logs[change]; old != nil {
		l.heard = old.heard
	}
	x.logs[change] = l
	return nil
}

// unfinishedWrites returns the transactions of the unfinished changes.
func (s *Store) unfinishedWrites() (map[dot]bool, error) {
	x := &s.undoIndex
	x.reading.Lock()
	defer x.reading.Unlock()
	err := x.refresh(s)
	return writesOf(slices.Collect(maps.Values(x.logs))), err
}

// writesOf returns the transactions of some changes. The caller holds undoIndex.reading.
func writesOf(logs []*receivedLog) map[dot]bool {
	all := map[dot]bool{}
	for _, l := range logs {
		for _, d := range l.parts {
			all[d] = true
		}
	}
	return all
}

// IsChangeRunning reports whether a change is unfinished, and has not stopped.
func (s *Store) IsChangeRunning() bool {
	all, _ := s.UnfinishedChanges() // the caller's own reads report the error
	return slices.ContainsFunc(all, func(c UnfinishedChange) bool { return !c.Stopped })
}

// UnfinishedChanges returns the changes that are running or have stopped halfway, the oldest first. It reads nothing from
// the disk while there are none.
func (s *Store) UnfinishedChanges() (all []UnfinishedChange, err error) {
	x := &s.undoIndex
	x.reading.Lock()
	defer x.reading.Unlock()
	if err := x.refresh(s); err != nil {
		return nil, err
	}

	for _, l := range x.logs {
		all = append(all, UnfinishedChange{
			Job:      l.job,
			Actor:    l.actor,
			Gateway:  l.began.Replica.Node(),
			Began:    l.began.WallTime(),
			Stopped:  l.stopped || time.Since(l.heard) >= StallTime,
			log:      l,
			lastPart: l.lastPart(),
		})
	}
	slices.SortFunc(all, func(a, b UnfinishedChange) int {
		if c := a.Began.Compare(b.Began); c != 0 {
			return c
		}
		return bytes.Compare(a.log.id[:], b.log.id[:])
	})
	return all, nil
}
