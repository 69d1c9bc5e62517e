package mesh

import (
	"errors"
	"fmt"
	"iter"
	mrand "math/rand/v2"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"gatemesh/internal/loop"
)

// syncConn synchronizes states over one bulk connection.
type syncConn struct {
	link       *link
	wire       *wire
	wakeWriter chan struct{} // buffered 1: the writer has work
	done       chan struct{} // closed when the connection has ended
	mu         sync.Mutex    // guards the fields of states
	states     []*stateSync  // one for each state that both sides have
}

// bulk synchronizes states over w until the connection ends.
func (l *link) bulk(w *wire) error {
	x := &syncConn{link: l, wire: w, wakeWriter: make(chan struct{}, 1), done: make(chan struct{})}
	for _, name := range l.mesh.stateNames {
		for _, theirs := range l.hello.States {
			if theirs == name {
				x.states = append(x.states, &stateSync{name: name, state: l.mesh.cfg.States[name], ask: true})
				break
			}
		}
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

// read handles the peer's frames until the connection ends.
func (x *syncConn) read() error {
	for {
		k, body, err := x.wire.read(bulkLimit, 0)
		if err != nil {
			return fmt.Errorf("read bulk: %w", err)
		}
		x.link.unanswered.Store(nil)
		switch k {
		case kindDigest:
			err = x.onDigest(body)
		case kindPart:
			err = x.onPart(body)
		case kindEnd:
			err = x.onEnd(body)
		case kindRefuse:
			err = parseRefusal(body)
		}
		if err != nil {
			return err
		}
	}
}

func (x *syncConn) onDigest(body []byte) error {
	d, err := parseDigest(body)
	if err != nil {
		return err
	}
	x.update(d.Name, func(r *stateSync) { r.onDigest(d, time.Now()) })
	return nil
}

func (x *syncConn) onPart(body []byte) error {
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
	case m.mergeSlots[r.name] <- struct{}{}:
	case <-x.link.done:
		return errReplaced
	}
	behind, err := r.state.Merge(p.Data)
	<-m.mergeSlots[r.name]
	var passing interface{ Temporary() bool }
	if err != nil && !(errors.As(err, &passing) && passing.Temporary()) {
		// Logging is enough: our next digest tells the peer that the part is still missing.
		m.limitedLog.Warn("cannot merge data from peer", "peer", x.link.id, "state", r.name, "err", err)
	}
	x.mu.Lock()
	if err != nil && !r.failed {
		r.failures++
	}
	r.merging, r.behind, r.failed = true, r.behind || behind, r.failed || err != nil
	x.mu.Unlock()
	loop.Wake(m.merged)
	return nil
}

func (x *syncConn) onEnd(body []byte) error {
	e, err := parseEnd(body)
	if err != nil {
		return err
	}
	synced := false
	x.update(e.Name, func(r *stateSync) {
		if r.merging {
			r.merging, r.ack = false, true
		}
		whole := !r.behind && !r.failed
		r.ask = r.ask || r.behind
		r.behind, r.failed = false, false
		if e.Answer && whole {
			for _, c := range r.waiters {
				close(c)
			}
			r.waiters = nil
			synced, r.synced = !r.synced, true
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
	state  *stateSync
	next   func() ([]byte, error, bool)
	stop   func()
	answer bool
	parts  int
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
	period := time.NewTimer(digestPeriod/2 + mrand.N(digestPeriod))
	defer period.Stop()
	pace := rate.NewLimiter(rate.Every(deltaInterval), deltaBurst)
	for {
		begun, err := x.beginDeltas()
		streams = append(streams, begun...)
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
		select {
		case <-x.wakeWriter:
		case <-period.C:
			x.schedulePeriodic()
			period.Reset(digestPeriod/2 + mrand.N(digestPeriod))
		case <-x.done:
			return nil
		case <-x.link.done:
			return nil
		}
	}
}

// schedulePeriodic makes the periodic digests due. A digest grows with the cluster, and so does the number of links. So
// a large cluster omits a digest that would tell the peer nothing new.
func (x *syncConn) schedulePeriodic() {
	large := x.link.mesh.IsLarge()
	for _, r := range x.states {
		var ours []byte
		if large {
			ours = r.state.Digest()
		}
		x.mu.Lock()
		// while a delta is being merged, our digest is useless to the peer
		r.periodic = !r.merging && !(large && r.isSettled(ours))
		x.mu.Unlock()
	}
}

// beginDeltas sends the digests that are due and returns the deltas to send. The caller must stop each returned delta,
// even if the error is not nil.
func (x *syncConn) beginDeltas() ([]*deltaStream, error) {
	var begun []*deltaStream
	for _, r := range x.states {
		x.mu.Lock()
		busy := r.hasWork()
		x.mu.Unlock()
		if !busy {
			continue
		}
		ours := r.state.Digest()
		if len(ours) > maxDigest {
			return begun, fmt.Errorf("digest of %s is too long", r.name)
		}
		x.mu.Lock()
		s := r.nextStep(ours, time.Now())
		x.mu.Unlock()
		if s.digest {
			d := digest{Name: r.name, Have: ours, Want: s.want, Ack: s.ack, Ask: s.ask}
			if state, ok := r.state.(interface{ Unsaved() bool }); ok {
				// call Unsaved after Digest, so that the flag covers everything in the digest
				d.Unsaved = state.Unsaved()
			}
			x.mu.Lock()
			r.sentUnsaved = d.Unsaved
			x.mu.Unlock()
			if err := x.wire.write(bulkTimeout, encode(kindDigest, d)); err != nil {
				return begun, fmt.Errorf("write bulk: %w", err)
			}
		}
		switch {
		case s.delta:
			next, stop := iter.Pull2(r.state.Delta(s.from))
			begun = append(begun, &deltaStream{state: r, next: next, stop: stop, answer: s.end})
		case s.end:
			if err := x.wire.write(bulkTimeout, encode(kindEnd, end{r.name, true})); err != nil {
				return begun, fmt.Errorf("write bulk: %w", err)
			}
		}
	}
	return begun, nil
}

// sendPart sends the next part of a delta, or its end. It reports whether more follows.
func (x *syncConn) sendPart(s *deltaStream) (bool, error) {
	data, err, ok := s.next()
	if err == nil && ok && len(data) > maxPart {
		err = fmt.Errorf("part of %d bytes", len(data))
	}
	if err != nil {
		x.link.mesh.log.Error("cannot read state", "state", s.state.name, "err", err)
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
	if s.parts == 0 && !s.answer {
		return false, nil
	}
	if err := x.wire.write(bulkTimeout, encode(kindEnd, end{s.state.name, s.answer})); err != nil {
		return false, fmt.Errorf("write bulk: %w", err)
	}
	return false, nil
}
