package mesh

import (
	"runtime"
	"sync/atomic"
	"time"
)

// A gateway whose heartbeat loop is late again and again is short of CPU time, and so reads its peers' heartbeats late,
// too. Needless failovers, new links and repairs would add to its load. So the gateway adds a slack to its timeouts, and
// dials fewer peers at once. This is the local health multiplier of Lifeguard (Dadgar, Phillips and Currey, 2018,
// section IV). Heartbeats carry the slack, and the peers wait as much longer for this gateway.
//
// The slack does not apply to the fence, so a gateway stops sending as early as without the slack. After a gap within
// the slack, the gateway confirms its links instead of replacing them; see confirmLinks.
const (
	// MaxSlack is the most by which overload, here or at a silent peer, delays declaring that peer down.
	MaxSlack = 4 * time.Second

	strainGain = 8 // strain for each unit of lateness
	strainLeak = 4 // units of punctual time that remove one unit of strain
	// One delay adds at most this strain, which causes no slack: a gateway that was frozen once is not overloaded.
	freeStrain = strainGain * HeartbeatInterval
)

// Slack returns how much longer this gateway waits for its peers because of overload, from 0 to MaxSlack. Messages that
// are not urgent should wait as long. It is safe for concurrent use.
func (m *Mesh) Slack() time.Duration { return m.health.slack() }

// Overloaded reports whether this gateway's heartbeats announce a slack, so that its peers wait longer for them. It is
// safe for concurrent use.
func (m *Mesh) Overloaded() bool { return m.health.announcedSlack() > 0 }

// localHealth measures how overloaded this gateway is. The zero value is healthy.
type localHealth struct {
	strain  atomic.Int64 // a duration; only the heartbeat loop writes it
	ofPeers atomic.Int64 // likewise; see followPeers
}

// record takes one sleep of the heartbeat loop: how long the loop wanted to sleep at most, and how long it took.
func (h *localHealth) record(wanted, took time.Duration) {
	strain := max(0, time.Duration(h.strain.Load())-min(wanted, took)/strainLeak)
	if late := took - wanted; late > maxLateness {
		strain += min(strainGain*late, freeStrain)
	}
	h.strain.Store(int64(min(strain, freeStrain+MaxSlack)))
}

// ownSlack returns the slack that follows from this gateway's own delays.
func (h *localHealth) ownSlack() time.Duration {
	return max(0, time.Duration(h.strain.Load())-freeStrain)
}

// announcedSlack returns ownSlack as heartbeats carry it, in seconds.
func (h *localHealth) announcedSlack() uint8 {
	return uint8(h.ownSlack().Round(time.Second) / time.Second)
}

// followPeers takes the own slacks of the peers in the ring, and adopts the second greatest. If several peers are
// overloaded, the cause is probably shared.
func (h *localHealth) followPeers(slacks []time.Duration) {
	var first, second time.Duration
	for _, s := range slacks {
		second = max(second, min(first, s))
		first = max(first, s)
	}
	h.ofPeers.Store(int64(min(second, MaxSlack)))
}

// slack returns what to add to a timeout, from 0 to MaxSlack. It is safe for concurrent use.
func (h *localHealth) slack() time.Duration {
	return max(h.ownSlack(), time.Duration(h.ofPeers.Load()))
}

// concurrency returns with how many peers to begin a dial or a retry at once.
func (h *localHealth) concurrency() int {
	if h.slack() > 0 {
		return 2
	}
	return maxDials
}

// backgroundCores returns how many cores one kind of work may use that arrives from all peers at once.
func backgroundCores() int { return max(1, runtime.GOMAXPROCS(0)/2) }
