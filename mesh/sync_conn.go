package mesh

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"gatemesh/internal/loop"
)

// syncConn synchronizes states over one bulk connection.
type syncConn struct {
	link       *link
	wire       *wire
	wakeWriter chan struct{}    // buffered 1: the writer has work
	done       chan struct{}    // closed when the connection has ended
	mu         sync.Mutex       // guards the fields of states
	states     []*stateSync     // one for each state that both sides have
	compared   time.Time        // used only by Mesh.compareReplicas
	retry      <-chan time.Time // used only by the writer; see holdsBack
}

// bulk synchronizes states over w until the connection ends.
func (l *link) bulk(w *wire) error {
	x := &syncConn{link: l, wire: w, wakeWriter: make(chan struct{}, 1), done: make(chan struct{})}
	for _, name := range l.mesh.stateNames {
		if !slices.Contains(l.hello.States, name) {
			continue
		}
		r := &stateSync{replica: l.mesh.replicas[name]}
		r.ask = true
		if r.stream != nil {
			r.mark = r.stream.Mark() // the first exchange of digests covers the earlier changes
		}
		x.states = append(x.states, r)
	}
	l.mu.Lock()
	old := l.sync
	if l.closed {
		l.mu.Unlock()
		w.close()
		return errReplaced
	}
	l.sync = x
	l.mu.Unlock()
	if old != nil {
		old.wire.close()
	}
	if len(x.states) == 0 {
		l.mesh.onSynced(l)
	}
	loop.Wake(x.wakeWriter)
	written := make(chan error, 1)
	l.mesh.spawn(func() {
		err := x.write()
		w.close()
		written <- err
	})
	err := x.read()
	w.close()
	close(x.done)
	if werr := <-written; werr != nil {
		err = werr
	}
	l.mu.Lock()
	if l.sync == x {
		l.sync = nil
	}
	l.mu.Unlock()
	return err
}

// find returns the stateSync of the state called name, or nil.
func (x *syncConn) find(name string) *stateSync {
	for _, r := range x.states {
		if r.name == name {
			return r
		}
	}
	return nil
}

// with calls f for the state called name, if both sides have that state. Unlike update, it does not wake the writer.
func (x *syncConn) with(name string, f func(*stateSync)) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if r := x.find(name); r != nil {
		f(r)
	}
}

// update calls f for the state called name, or for all states if name is "", and wakes the writer.
func (x *syncConn) update(name string, f func(*stateSync)) {
	x.mu.Lock()
	for _, r := range x.states {
		if name == "" || r.name == name {
			f(r)
		}
	}
	x.mu.Unlock()
	loop.Wake(x.wakeWriter)
}

// Limits of the frames that wait for a merge on one connection.
const (
	maxQueuedFrames = 256
	maxQueuedBytes  = 4 * bulkLimit
)

// read handles the peer's frames until the connection ends. A merge may wait for the disk, so a second goroutine
// handles the frames of the states that are no [Stream], in their order. Otherwise a disk that hangs would hold up the
// streams.
func (x *syncConn) read() error {
	type frame struct {
		kind kind
		body []byte
	}
	queue := make(chan frame, maxQueuedFrames)
	room := semaphore.NewWeighted(maxQueuedBytes)
	var merger errgroup.Group
	merger.Go(func() (err error) {
		for f := range queue {
			if err == nil {
				err = x.handle(f.kind, f.body)
			}
			if err != nil {
				x.wire.close()
			}
			room.Release(int64(len(f.body)))
		}
		return err
	})
	err := x.readFrames(func(k kind, body []byte) {
		_ = room.Acquire(context.Background(), int64(len(body))) // fails only if the context ends
		queue <- frame{k, body}
	})
	close(queue)
	if failure := merger.Wait(); failure != nil {
		return failure
	}
	return err
}

// readFrames handles the frames that cannot block, and passes the others to enqueue.
func (x *syncConn) readFrames(enqueue func(kind, []byte)) error {
	for {
		k, body, err := x.wire.read(bulkLimit, 0)
		if err != nil {
			return fmt.Errorf("read bulk: %w", err)
		}
		x.link.unanswered.Store(nil)
		if x.mayBlock(k, body) {
			enqueue(k, body)
		} else if err := x.handle(k, body); err != nil {
			return err
		}
	}
}

// mayBlock reports whether a frame belongs to a state that is no [Stream].
func (x *syncConn) mayBlock(k kind, body []byte) bool {
	var of struct {
		Name string `cbor:"1,keyasint"`
	}
	if k == kindChange || k == kindReceipt || k == kindRefuse || decode(body, &of) != nil {
		return false
	}
	r := x.find(of.Name)
	return r != nil && r.stream == nil
}

func (x *syncConn) handle(k kind, body []byte) error {
	switch k {
	case kindDigest:
		return x.onDigest(body)
	case kindPart, kindChange:
		return x.onPart(k, body)
	case kindReceipt:
		return x.onReceipt(body)
	case kindReport:
		return x.onReport(body)
	case kindEnd:
		return x.onEnd(body)
	case kindRefuse:
		return parseRefusal(body)
	}
	return nil
}

func (x *syncConn) onDigest(body []byte) error {
	d, err := parseDigest(body)
	if err != nil {
		return err
	}
	r := x.find(d.Name)
	if r == nil {
		return nil
	}
	ours := r.state.Digest()
	x.update(r.name, func(r *stateSync) {
		r.onDigest(d, ours, time.Now())
		if d.Ack && r.deltaIsOwn {
			loop.Wake(r.reportDue)
		}
	})
	return nil
}

func (x *syncConn) onReceipt(body []byte) error {
	var got receipt
	if err := decode(body, &got); err != nil {
		return err
	}
	x.with(got.Name, func(r *stateSync) { r.onReceipt(got.Count, time.Now()) })
	return nil
}

// onPart merges a kindPart or a kindChange.
func (x *syncConn) onPart(k kind, body []byte) error {
	p, err := parsePart(body)
	if err != nil {
		return err
	}
	r := x.find(p.Name)
	if r == nil {
		return nil
	}
	m := x.link.mesh
	select {
	case r.mergeSlots <- struct{}{}:
	case <-x.link.done:
		return errReplaced
	}
	behind, err := r.state.Merge(p.Data)
	<-r.mergeSlots
	var passing interface{ Temporary() bool }
	if err != nil && !(errors.As(err, &passing) && passing.Temporary()) {
		// Logging is enough: our next digest tells the peer that the part is still missing.
		m.limitedLog.Warn("cannot merge data from peer", "peer", x.link.id, "state", r.name, "err", err)
	}
	loop.Wake(r.repairDue)
	x.spreadIfLate(r.replica)
	if k == kindChange {
		x.update(r.name, func(r *stateSync) {
			r.received++
			r.owesReceipt = true
			r.ask = r.ask || behind
		})
		return nil
	}
	r.lastPull.Store(new(time.Now()))
	x.mu.Lock()
	if err != nil && !r.failed {
		r.failures++
	}
	r.merging = true
	r.behind = r.behind || behind
	r.failed = r.failed || err != nil
	x.mu.Unlock()
	return nil
}

// spreadIfLate compares a stream with all peers, if the link has closed during a merge. The sender may have died, and
// the rounds of [Mesh.repairStreams] may be over. Then only this gateway has the sender's last change.
func (x *syncConn) spreadIfLate(s *replica) {
	if s.stream == nil {
		return
	}
	select {
	case <-x.link.done:
		for _, other := range x.link.mesh.connsWhere(s, func(r *stateSync) bool { return r.synced }) {
			other.update(s.name, func(r *stateSync) { r.compare = true })
		}
	default:
	}
}

func (x *syncConn) onEnd(body []byte) error {
	e, err := parseEnd(body)
	if err != nil {
		return err
	}
	synced := false
	x.update(e.Name, func(r *stateSync) {
		if r.merging {
			r.merging = false
			r.ack = true
			r.theirHash = e.Hash
		}
		whole := !r.behind && !r.failed
		r.ask = r.ask || r.behind
		r.behind = false
		r.failed = false
		if e.Answer && whole {
			for _, c := range r.waiters {
				close(c)
			}
			r.waiters = nil
			synced = !r.synced // for the first time
			r.synced = true
		}
	})
	if synced && x.allSynced() {
		x.link.mesh.onSynced(x.link)
	}
	return nil
}

// allSynced reports whether every state was exchanged completely once.
func (x *syncConn) allSynced() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, r := range x.states {
		if !r.synced {
			return false
		}
	}
	return true
}

// onSynced records that all states were exchanged over l.
func (m *Mesh) onSynced(l *link) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.peers[l.id]; p != nil && p.link == l && !p.synced {
		p.synced = true
		m.queueEvent(Synced, p)
		p.wasDown = false
	}
}

// deltaStream is a delta that is being sent.
type deltaStream struct {
	state *stateSync
	next  func() ([]byte, error, bool)
	stop  func()
	end   end
	parts int
}

// write sends digests and deltas. Deltas of several states are interleaved part by part, so that a small state does not
// wait for a large state. Deltas are rate-limited, because computing a delta costs more than most changes do. A burst
// of changes then goes into one delta.
func (x *syncConn) write() error {
	var streams []*deltaStream
	defer func() {
		for _, s := range streams {
			s.stop()
		}
	}()
	pace := rate.NewLimiter(rate.Every(deltaInterval), deltaBurst)
	for {
		begun, err := x.beginDeltas()
		streams = append(streams, begun...)
		if err != nil {
			return err
		}
		pushed, err := x.sendChanges()
		if err != nil {
			return err
		}
		if len(streams) > 0 {
			s := streams[0]
			more, err := x.sendPart(s)
			if err != nil {
				return err
			}
			streams = streams[1:]
			if more {
				streams = append(streams, s)
			} else if len(streams) == 0 {
				time.Sleep(pace.Reserve().Delay())
			}
			continue
		}
		if pushed {
			time.Sleep(pace.Reserve().Delay())
		}
		select {
		case <-x.wakeWriter:
		case <-x.retry:
		case <-x.done:
			return nil
		case <-x.link.done:
			return nil
		}
	}
}

// send writes frames, which may be none, in one record.
func (x *syncConn) send(frames [][]byte) error {
	if len(frames) == 0 {
		return nil
	}
	if err := x.wire.write(bulkTimeout, frames...); err != nil {
		return fmt.Errorf("write bulk: %w", err)
	}
	return nil
}

// beginDeltas sends the digests, receipts and reports that are due, and returns the deltas to send. The caller must stop
// each returned delta, even if the error is not nil.
func (x *syncConn) beginDeltas() (begun []*deltaStream, err error) {
	var frames [][]byte
	for _, r := range x.states {
		x.mu.Lock()
		frames = r.appendNotices(frames)
		busy := r.hasWork() && !x.holdsBack(r, time.Now())
		x.mu.Unlock()
		if !busy {
			continue
		}
		ours := r.state.Digest()
		if len(ours) > maxDigest {
			return begun, fmt.Errorf("digest of %s is too long", r.name)
		}
		unsaved := r.isUnsaved() // after Digest, so that the flag covers everything in the digest
		x.mu.Lock()
		s := r.nextStep(ours)
		if s.digest {
			r.sentUnsaved = unsaved
			frames = append(frames, encode(kindDigest, s.message(r.name, ours, unsaved)))
		}
		x.mu.Unlock()
		last := end{Name: r.name, Answer: s.end}
		switch {
		case s.delta:
			last.Hash = hashOf(ours)
			next, stop := iter.Pull2(r.state.Delta(s.from))
			begun = append(begun, &deltaStream{state: r, next: next, stop: stop, end: last})
		case s.end:
			frames = append(frames, encode(kindEnd, last))
		}
	}
	return begun, x.send(frames)
}

// holdsBack reports whether our request for a delta must wait, because another peer is sending one or has just been
// asked to. Otherwise every peer would send the same changes, and so slow down a gateway that is behind. The writer is
// woken to ask again. The caller holds x.mu.
func (x *syncConn) holdsBack(r *stateSync, now time.Time) bool {
	if r.stream != nil || !r.onlyRequests() {
		r.heldSince = time.Time{}
		return false
	}
	if r.heldSince.IsZero() {
		r.heldSince = now
	}
	held := now.Sub(r.heldSince)
	slack := x.link.mesh.health.slack()
	busy := len(r.mergeSlots) > 0 || (r.synced && now.Sub(*r.lastPull.Load()) < repairDelay+slack)
	if busy && held < maxHold+2*slack {
		x.retry = time.After(deltaInterval + held/4)
		return true
	}
	r.heldSince = time.Time{}
	r.lastPull.Store(&now)
	return false
}

// message returns the digest of a step.
func (s step) message(name string, ours []byte, unsaved bool) digest {
	d := digest{Name: name, Want: s.want, Ack: s.ack, Ask: s.ask, AskWhole: s.askWhole, Unsaved: unsaved}
	if s.whole {
		d.Have = ours
	} else {
		d.Hash = hashOf(ours)
	}
	return d
}

// appendNotices takes the receipt and the report that are due.
func (r *stateSync) appendNotices(frames [][]byte) [][]byte {
	if r.owesReceipt {
		frames = append(frames, encode(kindReceipt, receipt{r.name, r.received}))
		r.owesReceipt = false
	}
	if r.report != nil {
		frames = append(frames, encode(kindReport, r.report))
		r.report = nil
	}
	return frames
}

// sendChanges sends the local changes of each [Stream], and reports whether there were any. Changes wait for a delta,
// because the peer could not use them without the delta.
func (x *syncConn) sendChanges() (sent bool, err error) {
	var frames [][]byte
	for _, r := range x.states {
		x.mu.Lock()
		due := r.push && r.known && !r.sending && !r.owesEnd
		r.push = r.push && !due
		x.mu.Unlock()
		if !due {
			continue
		}
		parts, next := r.stream.Since(r.mark)
		if len(parts) == 0 || x.link.mesh.checkAdmitted(x.link) != nil { // see sendPart
			continue
		}
		r.mark = next
		for _, data := range parts {
			frames = append(frames, encode(kindChange, part{r.name, data}))
		}
		x.mu.Lock()
		r.pushed += uint64(len(parts))
		if r.waitingSince.IsZero() {
			r.waitingSince = time.Now()
		}
		x.mu.Unlock()
		x.link.expectAnswer()
		loop.Wake(r.reportDue)
	}
	return len(frames) > 0, x.send(frames)
}

// sendPart sends the next part of a delta, or its end. It reports whether more follows.
func (x *syncConn) sendPart(s *deltaStream) (bool, error) {
	s.state.readSlot <- struct{}{}
	data, err, ok := s.next()
	<-s.state.readSlot
	if err == nil && ok && len(data) > maxPart {
		err = fmt.Errorf("part of %d bytes", len(data))
	}
	if err != nil {
		x.link.mesh.limitedLog.Warn("cannot read state", "state", s.state.name, "err", err)
	} else if ok && x.link.mesh.checkAdmitted(x.link) == nil {
		// Send only to a peer that is still admitted. Recheck closes the link of a peer that was evicted or has left,
		// but until then the peer must not receive later writes, such as new keys.
		s.parts++
		x.link.expectAnswer()
		if err := x.wire.write(bulkTimeout, encode(kindPart, part{s.state.name, data})); err != nil {
			s.stop()
			return false, fmt.Errorf("write bulk: %w", err)
		}
		return true, nil
	}
	s.stop()
	x.mu.Lock()
	s.state.sending = false
	if s.parts > 0 {
		s.state.inFlight = time.Now()
	}
	x.mu.Unlock()
	if s.parts == 0 && !s.end.Answer {
		return false, nil
	}
	if err := x.wire.write(bulkTimeout, encode(kindEnd, s.end)); err != nil {
		return false, fmt.Errorf("write bulk: %w", err)
	}
	return false, nil
}
