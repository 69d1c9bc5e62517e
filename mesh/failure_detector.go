package mesh

import "time"

// Timing of the failure detector.
const (
	heartbeatInterval = 200 * time.Millisecond
	minSuspectAfter   = 600 * time.Millisecond // three heartbeats
	suspectRTTs       = 4
	freshHeartbeat    = 2 * heartbeatInterval // a peer with a heartbeat this recent is certainly alive
	allSilentGrace    = 2 * heartbeatInterval // added when all peers are silent: the fault may be local
	witnessTimeout    = 200 * time.Millisecond
	witnessRetry      = 500 * time.Millisecond
	relinkAfter       = 2 * time.Second // redial if our link is silent but witnesses still reach the peer
	stallGap          = time.Second     // a longer gap in the heartbeat loop means that this process was suspended
)

// suspectAfter returns the time without heartbeats after which a peer is suspected.
func suspectAfter(rtt time.Duration) time.Duration { return max(minSuspectAfter, suspectRTTs*rtt) }

// evidence is the failure detector's input for one peer that is up.
type evidence struct {
	silence      time.Duration // since its last heartbeat
	rtt          time.Duration
	linked       bool
	gossipDead   bool          // serf declared the peer dead, and no member can relay to it
	asked        bool          // witnesses were asked
	waited       time.Duration // since they were asked
	witnesses    int           // other peers that are linked and not suspected
	othersSilent int           // other peers that are up and suspected
	heardBy      int           // witnesses that receive the peer's heartbeats
	missedBy     int           // witnesses that do not receive them
}

// peerState is the result of evaluatePeer.
type peerState uint8

const (
	peerAlive      peerState = iota
	peerSuspected            // silent: ask the witnesses
	peerLinkBroken           // alive, but our link to it is dead
	peerDead
)

// evaluatePeer returns the state of a peer and when to evaluate it again. Like SWIM (Das et al., 2002), it queries other
// members, the witnesses, before it declares a peer dead.
func evaluatePeer(e evidence) (peerState, time.Duration) {
	window := suspectAfter(e.rtt)
	if e.witnesses == 0 && e.othersSilent > 0 {
		window += allSilentGrace
	}
	switch {
	case e.silence < window:
		return peerAlive, window - e.silence
	case e.witnesses == 0, !e.linked && e.gossipDead:
		return peerDead, 0
	case !e.asked:
		return peerSuspected, witnessTimeout
	case e.heardBy > 0:
		switch {
		case e.linked && e.silence >= relinkAfter:
			return peerLinkBroken, witnessRetry
		case e.waited >= witnessRetry:
			return peerSuspected, witnessTimeout
		}
		return peerAlive, witnessRetry - e.waited
	case e.missedBy >= e.witnesses, e.waited >= witnessTimeout:
		return peerDead, 0
	}
	return peerAlive, witnessTimeout - e.waited
}
