package mesh

import "time"

// Times of the failure detector.
const (
	heartbeatInterval = 200 * time.Millisecond
	minSuspectAfter   = 600 * time.Millisecond // three heartbeats
	suspectRTTs       = 4
	freshHeartbeat    = 2 * heartbeatInterval // a peer that was heard within this time is certainly alive
	allSilentGrace    = 2 * heartbeatInterval // added when no peer is heard: the fault may be here
	witnessTimeout    = 200 * time.Millisecond
	witnessRetry      = 500 * time.Millisecond
	relinkAfter       = 2 * time.Second // our link is silent, but witnesses hear the peer
	stallGap          = time.Second     // of the heartbeat loop: this process did not run
)

// suspectAfter returns the silence after which a peer is suspected.
func suspectAfter(rtt time.Duration) time.Duration { return max(minSuspectAfter, suspectRTTs*rtt) }

// evidence is what is known at one moment about a peer that is up.
type evidence struct {
	silence      time.Duration // since its last heartbeat
	rtt          time.Duration
	linked       bool
	gossipDead   bool          // serf gave it up, and nobody can relay to it
	asked        bool          // witnesses were asked
	waited       time.Duration // since they were asked
	witnesses    int           // other peers that are linked and not suspected
	othersSilent int           // other peers that are up and suspected
	heardBy      int           // witnesses that said that they hear it
	missedBy     int           // witnesses that said that they do not
}

// peerState is the conclusion from evidence.
type peerState uint8

const (
	peerAlive      peerState = iota
	peerSuspected            // silent: ask the witnesses
	peerLinkBroken           // alive, but our link to it is dead
	peerDead
)

// evaluatePeer returns the state of a peer and when to evaluate it again. Like SWIM it asks other
// members before it gives up a peer (Das et al., 2002).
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
