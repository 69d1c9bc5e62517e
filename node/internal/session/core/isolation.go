package core

import "time"

// partitionState is what a gateway concludes when other gateways stop responding: they may be dead, or this gateway may
// be cut off or unable to receive. A device roams on any authentic message, so a wrong claim takes it away from a
// healthy gateway.
//
//	           hears no peer, or outranked         a device or the network answers
//	connected ──────────────────────────► listening ─────────────────────────────► trying; if outnumbered: testingPeers
//	    ▲                                 ▲ ▲ │  │ nothing comes, or                 │ no device answers,
//	    │ from listening, trying and      │ │ │  ▼ its devices have left             │ or it is taken back
//	    │ testingPeers: peers are dead    │ │ │ isolated ◄───────────────────────────┘
//	    │ from all: all are reachable     │ │ │  │ something comes
//	                                      │ rejoining
//	                                      │   ▼ the other side has taken a device back
//	                                      yielding
//
// A gateway that is no longer outnumbered goes from rejoining straight to connected, if the remaining gateways stay
// silent.
type partitionState uint8

const (
	connected    partitionState = iota // takes over devices and sends re-handshakes
	listening                          // serves its own devices; takes over none until it receives something
	trying                             // takes over devices, and starts a few handshakes to test that it can receive
	isolated                           // sends nothing
	rejoining                          // waits for the links to come back and the session table to sync
	testingPeers                       // takes one device to see whether it is taken back; see peerTest
	yielding                           // serves devices that contact it; leaves the rest to the other side, which is alive
)

const (
	// retry limit for a gateway that may be unable to receive; the last retry is well before rehandshakeEnd
	maxRetries  = 3
	steadyCount = 5 // observations after which traffic counts as steady
)

// observation is the input to the partition state machine at one moment.
type observation struct {
	sides
	moreUnreachable  bool      // a gateway has become unreachable since the last observation
	fewerUnreachable bool      // an unreachable gateway has synced, exited or been evicted since the last observation
	device           bool      // a device was heard since the last observation
	initiated        bool      // an initiation was sent since the last observation
	network          time.Time // start time of the last successful network probe
	noneReturns      bool      // for rejoinQuiet, no unreachable gateway has come back or linked to a peer
	nonRoaming       bool      // this gateway serves a device that cannot move to the other side
	peerTest         peerTestResult
}

// isolation is the state machine that decides a gateway's partitionState.
type isolation struct {
	state     partitionState
	since     time.Time // when the state was entered
	muted     bool      // no datagram may be sent
	initiated bool      // an initiation was sent in this state
	retry     time.Time // before this time, a successful probe does not end the isolated state
	retries   int

	witnessed bool // a device was heard when this state was entered
	woken     bool // a device ended the isolation; stay unmuted even if that device goes idle
	takenBack bool // the last peerTest failed: its device was taken back, or no device responded while woken was set
	passed    bool // the last test found the other gateways dead

	heard  time.Time // when a device was last heard
	streak int       // consecutive observations of devices, at most steadyGap apart
}

// observe advances the state machine. It is called at least with each heartbeat.
func (i *isolation) observe(s observation, now time.Time) {
	if s.device {
		if now.Sub(i.heard) > steadyGap {
			i.streak = 0
		}
		i.heard = now
		i.streak++
	}
	i.initiated = i.initiated || s.initiated
	i.woken = (i.woken && !s.moreUnreachable) || (i.muted && s.device)
	next := i.next(s, now)
	i.passed = i.passed && !s.moreUnreachable
	i.muted = next == isolated || (next == rejoining && i.muted && !s.device && !s.fewerUnreachable)
	if next == i.state {
		return
	}
	failed := s.peerTest == peerTestTakenBack || (s.peerTest == peerTestUnanswered && next == yielding)
	switch {
	case next == connected:
		i.retry = time.Time{}
		i.retries = 0
		i.takenBack = false
	case i.backsOff(s, now): // leave the time of the next test unchanged
	case failed, next == isolated && (i.state == trying || i.state == testingPeers || i.networkWorks(s)):
		i.retry = now.Add(firstRetry << (2 * min(i.retries, maxRetries-1))) // each pause is four times the last
		i.retries++
	}
	i.takenBack = (i.takenBack && s.peerTest == peerTestOpen) || failed
	i.passed = s.peerTest == peerTestPassed
	i.woken = i.woken && next != connected && next != isolated
	i.state = next
	i.since = now
	i.initiated = false
	i.witnessed = s.device
}

func (i *isolation) next(s observation, now time.Time) partitionState {
	age := now.Sub(i.since)
	switch {
	case !s.anyUnreachable:
		return connected
	case s.fewerUnreachable && i.state != connected:
		return rejoining
	}
	switch i.state {
	case connected:
		if s.moreUnreachable && s.doubts() {
			return listening
		}
	case listening:
		return i.afterListening(s, now)
	case trying:
		if s.device || (age >= tryTime && !i.initiated) {
			return connected
		} else if age >= tryTime {
			return isolated
		}
	case testingPeers:
		return i.afterPeerTest(s)
	case yielding:
		if !i.backsOff(s, now) {
			return listening
		}
	case isolated:
		if s.device || (s.hearsPeer && !s.outnumbered) || (i.networkWorks(s) && i.mayRetry(now)) {
			return rejoining
		}
	case rejoining:
		// Size decides, as for the first takeover: the gateways that stay silent may be dead exits.
		if s.noneReturns && s.hearsPeer && !s.outnumbered {
			return connected
		} else if age >= rejoinTime {
			return listening
		}
	}
	return i.state
}

// afterListening returns the state that follows the listening state. It uses device traffic to tell whether the silent
// peers are dead or only cut off. If they were alive and in the majority, they would take over this gateway's devices
// at once, and the traffic here would stop together with the heartbeats. So traffic that continues means that the peers
// are dead.
func (i *isolation) afterListening(s observation, now time.Time) partitionState {
	age := now.Sub(i.since)
	deserted := s.outnumbered && i.streak >= steadyCount && i.since.Sub(i.heard) < listenTime
	switch {
	case s.outnumbered && age < leaveTime:
		return listening
	case i.backsOff(s, now):
		// If the other side is taking over, this gateway must not send to the devices, or they would roam back.
		if s.device || i.woken || s.nonRoaming {
			return yielding
		}
	case s.outnumbered && (s.device || i.woken || (i.networkWorks(s) && !deserted)):
		return testingPeers
	case s.device, s.hearsPeer && !deserted:
		return connected
	case i.networkWorks(s) && !deserted:
		return trying
	}
	if age >= listenTime {
		return isolated
	}
	return listening
}

func (i *isolation) afterPeerTest(s observation) partitionState {
	switch {
	case s.peerTest == peerTestPassed, s.peerTest == peerTestUnanswered && (s.hearsPeer || !i.heard.Before(i.since)):
		return connected
	case s.peerTest == peerTestTakenBack && (i.witnessed || s.nonRoaming), s.peerTest != peerTestOpen && i.woken:
		return yielding
	case s.peerTest != peerTestOpen:
		return isolated
	}
	return testingPeers
}

// backsOff reports whether it is too early for another peerTest.
func (i *isolation) backsOff(s observation, now time.Time) bool {
	return s.outnumbered && i.takenBack && !i.mayRetry(now)
}

func (i *isolation) networkWorks(s observation) bool {
	return s.hearsPeer || !s.network.Before(i.since)
}

// mayRetry reports whether the next attempt is due. A gateway that has heard a device knows that it can receive, so it
// retries without limit.
func (i *isolation) mayRetry(now time.Time) bool {
	return (i.takenBack || i.retries <= maxRetries) && now.After(i.retry)
}

// mayClaim reports whether the devices of unreachable gateways may be taken over.
func (i *isolation) mayClaim() bool { return i.state == connected || i.state == trying }

// wantsProbe reports whether a successful network probe could change the state.
func (i *isolation) wantsProbe(now time.Time) bool {
	return i.state == listening || (i.state == isolated && i.mayRetry(now))
}
