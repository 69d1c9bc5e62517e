package session

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/node/session/vip"
)

const (
	minCounterInterval = time.Second // between two rounds of minimum counters
	minCounterChunk    = mesh.MaxMessage - 1<<10
	copyTries          = 4 // per successor and keypair; 1, 2 and 4 s apart
)

// sessionCopies schedules the copying of this gateway's sessions to their successors. A session is copied when it gets new keys,
// and when its successor changes because a gateway joins, leaves, fills up or drains. It reads no clock and does no I/O.
type sessionCopies struct {
	wakeup chan struct{} // capacity 1

	mu       sync.Mutex // guards the fields below
	due      map[cluster.Key]attempt
	copied   map[cluster.Key]successor  // the successor that has the newest keys
	inFlight map[cluster.GatewayID]bool // successors that have not answered yet
	unsure   map[cluster.Key]bool       // devices that may have another successor now
}

// attempt is a scheduled copy.
type attempt struct {
	tries int       // so far
	at    time.Time // earliest time of the next try
}

func newSessionCopies() *sessionCopies {
	return &sessionCopies{
		wakeup: make(chan struct{}, 1),
		due:    map[cluster.Key]attempt{}, copied: map[cluster.Key]successor{}, inFlight: map[cluster.GatewayID]bool{},
	}
}

// scheduleCopy schedules a copy of a session that has new keys.
func (c *sessionCopies) scheduleCopy(k cluster.Key) {
	c.mu.Lock()
	c.due[k] = attempt{}
	delete(c.copied, k)
	c.mu.Unlock()
	loop.Wake(c.wakeup)
}

// scheduleCopyAt schedules a copy for later.
func (c *sessionCopies) scheduleCopyAt(k cluster.Key, at time.Time) {
	c.mu.Lock()
	c.due[k] = attempt{at: at}
	c.mu.Unlock()
}

// ensureCopy schedules a copy unless the successor has one. The zero successor is ignored.
func (c *sessionCopies) ensureCopy(k cluster.Key, to successor) {
	c.mu.Lock()
	defer c.mu.Unlock()
	has, ok := c.copied[k]
	if to.Node.IsZero() || ok && has.Node == to.Node && has.incarnation == to.incarnation {
		return
	}
	if _, waits := c.due[k]; !waits {
		c.due[k] = attempt{}
	}
}

// review marks a device whose successor must be recomputed, because the set of gateways that reach it has changed.
func (c *sessionCopies) review(k cluster.Key) {
	c.mu.Lock()
	if c.unsure == nil {
		c.unsure = map[cluster.Key]bool{}
	}
	c.unsure[k] = true
	c.mu.Unlock()
	loop.Wake(c.wakeup)
}

// takeUnsure removes and returns the devices given to review.
func (c *sessionCopies) takeUnsure() map[cluster.Key]bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	unsure := c.unsure
	c.unsure = nil
	return unsure
}

// beginCall records that an RPC to a successor is in flight, until endCall.
func (c *sessionCopies) beginCall(id cluster.GatewayID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inFlight[id] = true
}

func (c *sessionCopies) endCall(id cluster.GatewayID) {
	c.mu.Lock()
	delete(c.inFlight, id)
	c.mu.Unlock()
	loop.Wake(c.wakeup)
}

func (c *sessionCopies) callInFlight(id cluster.GatewayID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.inFlight[id]
}

// takeDue returns the devices whose copy is due and for which may returns true. It schedules a retry for each, which
// copyAnswered cancels.
func (c *sessionCopies) takeDue(now time.Time, may func(cluster.Key) bool) (keys []cluster.Key) {
	c.mu.Lock()
	ready := make([]cluster.Key, 0, len(c.due))
	for k, a := range c.due {
		if !now.Before(a.at) {
			ready = append(ready, k)
		}
	}
	c.mu.Unlock()
	ready = slices.DeleteFunc(ready, func(k cluster.Key) bool { return !may(k) }) // without the lock: may takes it
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, k := range ready {
		if a, waits := c.due[k]; waits && !now.Before(a.at) {
			keys = append(keys, k)
			a.at = now.Add(transferTimeout << a.tries)
			if a.tries++; a.tries < copyTries {
				c.due[k] = a
			} else {
				delete(c.due, k)
			}
		}
	}
	return keys
}

// dropDue discards the copies that are due, so that ensureCopy can schedule them again. It does nothing while an RPC is in
// flight, because the reply would be mistaken for an acknowledgement of the newer keys.
func (c *sessionCopies) dropDue(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.inFlight) > 0 {
		return
	}
	for k, a := range c.due {
		if !now.Before(a.at) {
			delete(c.due, k)
			delete(c.copied, k)
		}
	}
}

// copyAnswered records whether a successor took a copy.
func (c *sessionCopies) copyAnswered(k cluster.Key, to successor, taken bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if a, waits := c.due[k]; !taken || waits && a.tries == 0 {
		return // a retry is scheduled, or the device already has newer keys
	}
	delete(c.due, k)
	c.copied[k] = to
}

// forget drops a device that this gateway does not serve any more.
func (c *sessionCopies) forget(k cluster.Key) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.due, k)
	delete(c.copied, k)
	delete(c.unsure, k)
}

// copyLoop copies sessions to their successors. It sends nothing while there is no successor, or nothing has changed.
func (m *Manager) copyLoop(ctx context.Context) error {
	tick := time.NewTicker(minCounterInterval)
	defer tick.Stop()
	var calls errgroup.Group // no error is returned
	defer func() { _ = calls.Wait() }()
	var gettingFlows sync.Map
	var known []successor
	var holders []vip.Status
	var sites *policy
	var overflow placement.Overflow
	pace := newPace()
	for pace.Wait(ctx) == nil {
		select {
		case <-ctx.Done():
			return nil
		case <-m.copies.wakeup:
		case <-tick.C:
			m.sendMinCounters()
			m.copyDueFlows(ctx, &gettingFlows, &calls)
		}
		candidates := m.peers.successorCandidates()
		now, p, o := m.cfg.Virtual.All(), m.policies.current.Load(), m.overflowOf(m.self)
		if !slices.Equal(candidates, known) || !slices.EqualFunc(now, holders, vip.Status.Equal) || p != sites || o != overflow {
			known, holders, sites, overflow = candidates, now, p, o
			for _, s := range m.table.OwnedBy(m.self) {
				m.copies.ensureCopy(s.Device, m.successorOf(s.Device, candidates))
			}
		}
		for k := range m.copies.takeUnsure() {
			if m.isActive(k) {
				m.copies.ensureCopy(k, m.successorOf(k, candidates))
			}
		}
		m.copyDue(ctx, candidates, &calls)
	}
	return nil
}

// successorOf returns the first successor of a device of this gateway; zero: there is none.
func (m *Manager) successorOf(device cluster.Key, candidates []successor) successor {
	row, _ := m.table.Own(device)
	weighted := make([]placement.Candidate, len(candidates))
	for i, c := range candidates {
		weighted[i] = c.Candidate
	}
	for _, first := range m.successors(row, weighted) {
		for _, c := range candidates {
			if c.Node == first {
				return c
			}
		}
	}
	return successor{}
}

// copyDue starts sending the copies that are due, to all successors concurrently. A successor with an RPC in flight is skipped
// and does not delay the others.
func (m *Manager) copyDue(ctx context.Context, candidates []successor, calls *errgroup.Group) {
	if len(candidates) == 0 { // copyLoop rechecks all sessions when a successor appears
		m.copies.dropDue(time.Now())
		return
	}
	due := map[successor][]cluster.Key{}
	idle := func(k cluster.Key) bool { return !m.copies.callInFlight(m.successorOf(k, candidates).Node) }
	for _, k := range m.copies.takeDue(time.Now(), idle) {
		if to := m.successorOf(k, candidates); !to.Node.IsZero() && m.isActive(k) {
			due[to] = append(due[to], k)
		}
	}
	for to, keys := range due {
		m.copies.beginCall(to.Node)
		calls.Go(func() error {
			defer m.copies.endCall(to.Node)
			m.copyTo(ctx, to, keys)
			return nil
		})
	}
}

// copyTo sends copies to one successor and stops at the first failed RPC. The remaining copies are retried when they are due.
func (m *Manager) copyTo(ctx context.Context, to successor, keys []cluster.Key) {
	for len(keys) > 0 && ctx.Err() == nil {
		var batch []cluster.Key
		var exports [][]byte
		size := 0
		for len(keys) > 0 && size < maxTransferBytes && len(batch) < maxTransferSessions {
			if b, err := m.engine.Export(keys[0], to.incarnation, false); err == nil {
				batch, exports = append(batch, keys[0]), append(exports, b)
				size += len(b)
			}
			keys = keys[1:]
		}
		if len(batch) == 0 {
			continue
		}
		taken, err := m.requestTransfer(ctx, to.Node, transferRequest{Exports: exports})
		if err != nil {
			m.log.Debug("session keys not copied to the successor", "successor", to.Node, "devices", len(batch), "err", err)
			return
		}
		for i, k := range batch {
			m.copies.copyAnswered(k, to, taken[i])
			if taken[i] {
				m.copies.review(k) // a NAT mapping may have opened during the RPC
			}
		}
	}
}

// sendMinCounters sends each successor the current minimum message counters, below which it must reject messages as replays.
func (m *Manager) sendMinCounters() {
	for _, to := range m.peers.successorCandidates() {
		m.engine.MinCounters(to.incarnation, minCounterChunk, func(chunk []byte) {
			if err := kindMinCounters.Send(m.mesh, mesh.GatewayID(to.Node), chunk); err != nil {
				m.log.Debug("counters not sent to the successor", "successor", to.Node, "err", err) // the next copy includes them
			}
		})
	}
}

func (m *Manager) onMinCounters(_ mesh.GatewayID, payload []byte) error {
	return m.engine.RaiseMinCounters(payload)
}
