package session

import (
	"time"

	"gatemesh/node/loop"
)

// No datagram is sent to a device unless this gateway's heartbeat ran within the last fenceLease. Other gateways take over after
// a longer silence (600 ms, see package mesh), so this gateway has stopped sending by then.
const (
	fenceLease  = 500 * time.Millisecond
	fencePause  = 150 * time.Millisecond // after a gap longer than the lease, to read queued datagrams first
	fenceGap    = time.Second            // a longer gap requires a sync with all peers
	fenceResync = 3 * time.Second        // maximum wait for that sync

	// singleGatewayLease replaces fenceLease in single-gateway mode, where no gateway could take over.
	singleGatewayLease = 2 * loop.Period
)

// fence decides until when datagrams may be sent. It reads no clock, and the caller must serialize access.
//
//	  heartbeat in time
//	 ┌───┐
//	 ▼   │    late, and there are peers
//	open ───────────────► closed
//	 ▲                      │
//	 └──────────────────────┘ the pause is over and, after a long gap,
//	                          all peers have synced or fenceResync is over
type fence[ID comparable] struct {
	last    time.Time       // time of the last heartbeat
	pause   time.Time       // closed until then
	waiting map[ID]struct{} // peers that have not synced since the gap
	resync  time.Time       // deadline for their sync
}

// onHeartbeat records a heartbeat at now, given the live peers. It returns until when datagrams may be sent, or the zero time if
// they may not.
func (f *fence[ID]) onHeartbeat(now time.Time, alive []ID) (until time.Time) {
	// While a host is suspended, the monotonic clock stops and the wall clock does not. Setting the wall clock forward therefore
	// also causes a pause.
	gap := max(monotonicAndWall(f.last, now))
	if gap > fenceLease && len(alive) > 0 {
		f.pause = now.Add(fencePause)
		if gap > fenceGap {
			f.resync = now.Add(fenceResync)
			f.waiting = make(map[ID]struct{}, len(alive))
			for _, id := range alive {
				f.waiting[id] = struct{}{}
			}
		}
	}
	f.last = now
	if now.Before(f.pause) || len(f.waiting) > 0 && now.Before(f.resync) {
		return time.Time{}
	}
	f.waiting = nil
	return now.Add(fenceLease)
}

// peerSynced ends the wait for a peer that has synced or is gone.
func (f *fence[ID]) peerSynced(id ID) { delete(f.waiting, id) }

// minSleep is the least difference between the clocks that counts as a suspended host. A clock that is slewed differs by
// far less between two heartbeats.
const minSleep = time.Second

// slept estimates how long the host was suspended, or frozen by its hypervisor, from the time elapsed on both clocks. Setting
// the wall clock forward looks the same and makes keys expire early, so this is only a fallback for suspended.
func slept(monotonic, wall time.Duration) time.Duration {
	if d := wall - monotonic; d > minSleep {
		return d
	}
	return 0
}

// monotonicAndWall returns the time between two moments by both clocks, zero if from is the zero time.
func monotonicAndWall(from, to time.Time) (monotonic, wall time.Duration) {
	if from.IsZero() {
		return 0, 0
	}
	return to.Sub(from), to.Round(0).Sub(from.Round(0))
}
