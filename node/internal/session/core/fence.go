package core

import (
	"time"

	"gatemesh/internal/gateway"
)

// Fence computes the deadline for sending datagrams to devices. A gateway sends only within FenceLease of its last heartbeat. Other
// gateways take over after a longer silence, so the gateway has stopped sending by then. A Fence is not part of a [Core], because
// a heartbeat must never wait for a step. The zero value is ready to use.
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

// Heartbeat records a heartbeat, given the current time and the live peers. It returns the deadline for sending datagrams, or
// the zero time if none may be sent.
func (f *Fence) Heartbeat(now time.Time, alive []gateway.ID) (until time.Time) {
	// While a host is suspended, the monotonic clock stops and the wall clock does not. Setting the wall clock forward therefore
	// also causes a pause.
	gap := max(now.Sub(f.last), now.Round(0).Sub(f.last.Round(0)))
	if gap > FenceLease && len(alive) > 0 && !f.last.IsZero() {
		f.pause = now.Add(fencePause)
		if gap > fenceGap {
			f.resync = now.Add(fenceResync)
			f.waiting = make(map[gateway.ID]struct{}, len(alive))
			for _, id := range alive {
				f.waiting[id] = struct{}{}
			}
		}
	}
	f.last = now
	if now.Before(f.pause) || (len(f.waiting) > 0 && now.Before(f.resync)) {
		return time.Time{}
	}
	f.waiting = nil
	return now.Add(FenceLease)
}

// PeerSynced ends the wait for a peer that has synced or is gone.
func (f *Fence) PeerSynced(id gateway.ID) { delete(f.waiting, id) }

// Last returns the time of the last heartbeat, or the zero time.
func (f *Fence) Last() time.Time { return f.last }
