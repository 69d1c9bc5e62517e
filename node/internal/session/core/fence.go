package core

import (
	"time"

	"gatemesh/internal/gateway"
)

// Fence computes the deadline for sending datagrams to devices. A gateway sends only within FenceLease of its last
// heartbeat. Other gateways take over after a longer silence, so the gateway has stopped sending by then. A Fence is
// not part of a [Core], because a heartbeat must never wait for a step. The zero value is ready to use.
//
//	  heartbeat in time
//	 ┌───┐
//	 ▼   │    late, and there are peers
//	open ───────────────► closed
//	 ▲                      │
//	 └──────────────────────┘ the pause is over and, after a long gap,
//	                          all peers have synced or fenceResync is over
type Fence struct {
	last    time.Time               // time of the last heartbeat
	pause   time.Time               // nothing may be sent before this time
	waiting map[gateway.ID]struct{} // peers that have not synced since the gap
	resync  time.Time               // deadline for the waiting peers to sync
}

// Heartbeat records a heartbeat, given the current time and the live peers. It returns the deadline for sending
// datagrams, or the zero time if none may be sent.
func (f *Fence) Heartbeat(now time.Time, alive []gateway.ID) (until time.Time) {
	switch gap := now.Sub(f.last); {
	case f.last.IsZero() || len(alive) == 0:
	case gap > fenceGap:
		f.Interrupt(now, alive)
	case gap > FenceLease:
		f.pause = now.Add(fencePause)
	}
	f.last = now
	if now.Before(f.pause) || (len(f.waiting) > 0 && now.Before(f.resync)) {
		return time.Time{}
	}
	f.waiting = nil
	return now.Add(FenceLease)
}

// Interrupt closes the fence as a long gap does, until the live peers have synced. It is for a gap that the monotonic
// clock does not show, because the host was suspended or restored from a snapshot. The caller must make the peers sync.
func (f *Fence) Interrupt(now time.Time, alive []gateway.ID) {
	if len(alive) == 0 {
		return
	}
	f.pause = now.Add(fencePause)
	f.resync = now.Add(fenceResync)
	f.waiting = make(map[gateway.ID]struct{}, len(alive))
	for _, id := range alive {
		f.waiting[id] = struct{}{}
	}
}

// PeerSynced ends the wait for a peer that has synced, has confirmed its link, or is gone.
func (f *Fence) PeerSynced(id gateway.ID) { delete(f.waiting, id) }

// Last returns the time of the last heartbeat, or the zero time.
func (f *Fence) Last() time.Time { return f.last }
