package session

import (
	"time"

	"gatemesh/node/loop"
)

// No datagram leaves for a device unless this gateway's heartbeat ran within the last fenceLease. That is less than the
// silence after which other gateways take its devices over (mesh: 600 ms), so it has stopped sending by then.
const (
	fenceLease  = 500 * time.Millisecond
	fencePause  = 150 * time.Millisecond // after a gap longer than the lease: first read what waits in the sockets
	fenceGap    = time.Second            // after a longer gap, first sync with all peers,
	fenceResync = 3 * time.Second        // for at most this long

	// restLease takes the place of fenceLease while the mesh rests: there is no gateway that could take over.
	restLease = 2 * loop.Period
)

// fence decides until when datagrams may leave. It has no clock, and its owner serializes the calls.
//
//	  heartbeat in time
//	 ┌───┐
//	 ▼   │    late, and there are peers
//	open ───────────────► closed
//	 ▲                      │
//	 └──────────────────────┘ the pause is over and, after a long gap,
//	                          all peers have synced or fenceResync is over
type fence[ID comparable] struct {
	last    time.Time       // heartbeat
	pause   time.Time       // closed until then
	waiting map[ID]struct{} // peers that have not synced since the gap
	resync  time.Time       // end of the wait for them
}

// onHeartbeat takes the time of a heartbeat and the peers that are alive. It returns until when datagrams may leave; the
// zero time: they may not.
func (f *fence[ID]) onHeartbeat(now time.Time, alive []ID) (until time.Time) {
	// While a host is suspended, the monotonic clock stops and the wall clock does not. A wall clock that is set ahead
	// costs a pause.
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

// slept returns how long the host was suspended, or frozen by its hypervisor, judging by how far its clocks moved. A
// wall clock that was set ahead looks the same, and makes keys expire early, so this is only used where suspended does
// not know.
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
