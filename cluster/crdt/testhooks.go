package crdt

// TestHooks exposes store internals to simulators and fault injection in other packages.
type TestHooks struct{ Store *Store }

// Overwrite writes keys directly to the database, bypassing the store. A nil value deletes a key.
func (h TestHooks) Overwrite(o Overlay) error { return h.Store.flush(o) }

// Commit is like Overwrite, but leaves it to the committer to show the writes to readers.
func (h TestHooks) Commit(o Overlay) error { return h.Store.db.Commit(o.copyTo) }

// Reload reads the database again, as Open does. It must precede Run.
func (h TestHooks) Reload() error { return h.Store.load(h.Store.clock.now, h.Store.clock.monotonic) }

// SetPartSize sets the size in bytes at which Delta starts a new part. It must not be called during a Delta.
func (h TestHooks) SetPartSize(n int) { h.Store.part = n }

// InterceptCommits replaces the function that writes each group and reports the result on done. It must precede Run.
func (h TestHooks) InterceptCommits(send func(o Overlay, done chan<- error) error) {
	h.Store.pipeline.send = send
}

// Busy reports whether the committer has been woken and has not reacted yet.
func (h TestHooks) Busy() bool { return len(h.Store.raise) > 0 }

// SetSerial makes the maintenance after a commit precede a single writer's next transaction. Otherwise the scheduler
// decides their order. It must be called before Run.
func (h TestHooks) SetSerial() { h.Store.pipeline.serial = true }

// LastStamp returns the greatest hybrid time that the clock has returned or received.
func (h TestHooks) LastStamp() uint64 {
	h.Store.clock.mu.Lock()
	defer h.Store.clock.mu.Unlock()
	return h.Store.clock.last
}

// GrowBallast reserves disk space now, not at the next check.
func (h TestHooks) GrowBallast() { h.Store.volume.GrowBallast() }

// Purge deletes entities without leaving tombstones.
func (TestHooks) Purge(t *Tx, gone ...Ref) error {
	for _, r := range gone {
		e, err := t.Entity(r)
		for err == nil && len(e.Cells) > 0 {
			err = t.drop(r, e, len(e.Cells)-1)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// TxAfter returns a transaction that sees the uncommitted writes of its own group and of the group being committed. It
// also returns the overlay that receives the transaction's writes.
func (TestHooks) TxAfter(group, committing Overlay) (*Tx, Overlay) {
	t := &Tx{group: group, read: layered{over: committing}, mine: Overlay{}}
	return t, t.mine
}

// Restart takes a new incarnation, as Open does. It blocks until Run is running.
func (h TestHooks) Restart() {
	_ = h.Store.receive(func(*Tx) error { h.Store.newIncarnation(); return nil }) // fails only if the store is closed
}

// ResetSize lets a transaction grow beyond the size that fits one part of a delta.
func (TestHooks) ResetSize(t *Tx) { t.written = 0 }

// WantsFullSync reports whether the store has requested a full sync, and whether its cells count as restored from a
// backup.
func (h TestHooks) WantsFullSync() (requested, restored bool) {
	return h.Store.fullSync.isRequested(), h.Store.fullSync.isRestored()
}

// Limit returns the exclusive upper bound of the numbers in a cell.
func (TestHooks) Limit(r Reader) (uint64, error) {
	e, err := ReadEpochs(r)
	return e.limit(), err
}

// Forge stores an encoded cell of any writer, and raises the writer's entry in the vector to at least seq.
func (TestHooks) Forge(t *Tx, r Ref, c Cell, seq uint64) error {
	if err := t.apply(r, c); err != nil {
		return err
	}
	h, err := t.head(c.Stamp.Replica)
	h.Seq = max(h.Seq, seq)
	t.SetHead(c.Stamp.Replica, h)
	return err
}
