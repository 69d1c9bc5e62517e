package core

import (
	"container/heap"
	"slices"
	"time"
)

// timerKind says what a timer does; see Core.fire.
type timerKind uint8

const (
	// Timers of a device.
	timerPending timerKind = iota
	timerTakeover
	timerClaim
	timerKeepalive
	timerLastKeepalive
	timerRehandshake
	timerReclaim
	timerDisplaceKeys
	timerCopy
	timerLinger
	timerPresence
	timerReboot
	timerDial
	timerLookup
	timerLastAddress

	// Timers of a peer.
	timerRecheck
	timerReport
	timerFormerPaths

	// Timers of this gateway.
	timerFailover
	timerPlanned
	timerNonRoaming
	timerSilences
	timerTestReceiving
	timerBurst
	timerCopies
	timerRound
	timerRebalance
	timerProxies
	timerHoldersMoved
	timerHoldersSettled
	timerHolders
	timerDialRound
	timerReconnect
	timerRestoredPaths
	timerSessions
	timerTidy
)

// tickBatch bounds the timers of one Tick, so that other inputs get their turn during the takeover of thousands of
// devices.
const tickBatch = 256

// tick runs the timers that are due.
func (c *Core) tick() {
	for range tickBatch {
		if len(c.heap.timers) == 0 || c.heap.timers[0].at.After(c.now) {
			break
		}
		t := c.heap.timers[0]
		c.stop(t.holder, t.kind)
		c.fire(t)
	}
	c.takeOverDue()
}

func (c *Core) fire(t *timer) {
	switch d := t.device; t.kind {
	case timerPending:
		c.endPending(d)
	case timerTakeover:
		d.takeover.due = true
		c.failover.due = append(c.failover.due, d)
	case timerClaim:
		c.onClaimTimeout(d)
	case timerKeepalive, timerLastKeepalive:
		c.emit(Keepalive(d.key))
	case timerRehandshake:
		c.rehandshake(d, ForeignClaim)
	case timerReclaim:
		c.repeatReclaim(d)
	case timerDisplaceKeys:
		c.displaceKeys(d)
	case timerCopy:
		c.reviewCopy(d)
	case timerLinger:
		c.endLinger(d)
	case timerPresence:
		c.decidePresence(d)
	case timerReboot:
		c.checkReboot(d)
	case timerDial, timerLookup:
		c.queueDial(d, t.kind)
	case timerLastAddress:
		c.retryLastAddress(d)
	case timerRecheck:
		c.planFailoverSoon(t.peer.id)
	case timerReport:
		c.reportPaths(t.peer)
	case timerFormerPaths:
		c.expirePaths(t.peer.id)
	case timerFailover:
		c.reviewFailover()
	case timerPlanned:
		c.reviewTakeovers(sweepBatch)
	case timerNonRoaming:
		c.noteNonRoaming()
	case timerSilences:
		c.rehandshakeSilent()
	case timerTestReceiving:
		c.tryReceiving()
	case timerBurst:
		c.reviewBurst()
	case timerCopies:
		c.sendCopies()
	case timerRound:
		c.moveRound(nil)
	case timerRebalance:
		c.rebalance()
	case timerProxies:
		c.reviewProxies()
	case timerHoldersMoved, timerHoldersSettled, timerHolders:
		c.reviewHolders(t.kind)
	case timerDialRound:
		c.dialRound()
	case timerReconnect:
		c.advanceReconnection()
	case timerRestoredPaths:
		c.expirePaths(c.self)
	case timerSessions:
		c.reviewSessions()
	case timerTidy:
		c.tidy()
	}
}

// timer is an entry of the timer heap. It belongs to a device, to a peer, or else to this gateway.
type timer struct {
	at     time.Time
	order  uint64 // timers that are due at the same time fire in the order in which they were set
	index  int    // in the heap
	kind   timerKind
	holder *timers
	device *device
	peer   *peer
}

// timers holds the running timers of one holder, at most one of each kind.
type timers []*timer

func (s timers) find(kind timerKind) *timer {
	for _, t := range s {
		if t.kind == kind {
			return t
		}
	}
	return nil
}

func (s timers) running(kind timerKind) bool { return s.find(kind) != nil }

// set starts or moves a timer, and returns it.
func (c *Core) set(holder *timers, kind timerKind, after time.Duration) *timer {
	c.heap.order++
	t := holder.find(kind)
	if t != nil {
		t.at = c.now.Add(after)
		t.order = c.heap.order
		heap.Fix(&c.heap, t.index)
		return t
	}
	t = &timer{at: c.now.Add(after), order: c.heap.order, kind: kind, holder: holder}
	*holder = append(*holder, t)
	heap.Push(&c.heap, t)
	return t
}

func (c *Core) stop(holder *timers, kind timerKind) {
	t := holder.find(kind)
	if t == nil {
		return
	}
	heap.Remove(&c.heap, t.index)
	*holder = slices.DeleteFunc(*holder, func(o *timer) bool { return o == t })
	if len(*holder) == 0 {
		*holder = nil
	}
}

func (c *Core) setTimer(kind timerKind, after time.Duration) { c.set(&c.timers, kind, after) }

func (c *Core) setDeviceTimer(d *device, kind timerKind, after time.Duration) {
	c.set(&d.timers, kind, after).device = d
}

func (c *Core) setPeerTimer(p *peer, kind timerKind, after time.Duration) {
	c.set(&p.timers, kind, after).peer = p
}

// setTimerOnce is like setTimer, but does not postpone a running timer.
func (c *Core) setTimerOnce(kind timerKind, after time.Duration) {
	if t := c.timers.find(kind); t == nil || t.at.After(c.now.Add(after)) {
		c.setTimer(kind, after)
	}
}

// timerHeap implements [heap.Interface].
type timerHeap struct {
	timers []*timer
	order  uint64
}

func (h *timerHeap) Len() int { return len(h.timers) }

func (h *timerHeap) Less(i, j int) bool {
	a, b := h.timers[i], h.timers[j]
	if n := a.at.Compare(b.at); n != 0 {
		return n < 0
	}
	return a.order < b.order
}

func (h *timerHeap) Swap(i, j int) {
	h.timers[i], h.timers[j] = h.timers[j], h.timers[i]
	h.timers[i].index, h.timers[j].index = i, j
}

func (h *timerHeap) Push(x any) {
	t := x.(*timer)
	t.index = len(h.timers)
	h.timers = append(h.timers, t)
}

func (h *timerHeap) Pop() any {
	last := len(h.timers) - 1
	t := h.timers[last]
	h.timers[last] = nil
	h.timers = h.timers[:last]
	return t
}
