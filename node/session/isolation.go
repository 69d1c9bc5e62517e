package session

import "time"

// reach is what a gateway concludes about itself when other gateways fall silent. They may be dead, or this one may be
// cut off or deaf. A device follows any authentic message, so a wrong claim takes it from a gateway that serves it well.
//
//	           hears no peer, or yields            a device or the network answers
//	connected ──────────────────────────► listening ─────────────────────────────► trying; if outnumbered: onTrial
//	    ▲                                 ▲ ▲ │  │ nothing comes, or                 │ no device answers,
//	    │ from listening, trying and      │ │ │  ▼ its devices have left             │ or it is called back
//	    │ onTrial: the others are dead    │ │ │ isolated ◄───────────────────────────┘
//	    │ from all: no gateway is lost    │ │ │  │ something comes
//	                                      │ rejoining
//	                                      │   ▼ the other side replies, or has called a device back
//	                                      deferring
type reach uint8

const (
	connected reach = iota // takes devices over and recalls them
	listening              // serves its devices, and waits for a sign before it takes others
	trying                 // takes devices over, and calls a few to learn whether it hears them
	isolated               // sends nothing
	rejoining              // gives the links time to come back, and with them the news of who serves which device
	onTrial                // takes one device, to learn whether its owner calls it back; see trial
	deferring              // serves whoever comes, and leaves all other devices to the other side, which is alive
)

const (
	leaveTime   = 300 * time.Millisecond  // in which the devices of the smaller side follow the larger one
	listenTime  = 1500 * time.Millisecond // leaveTime and steadyGap
	tryTime     = 800 * time.Millisecond  // ends before the engine renews keys that were taken over
	rejoinTime  = 3 * time.Second         // the mesh redials within that
	firstRetry  = time.Minute             // of an isolated gateway whose network works; each next takes four times as long
	maxRetries  = 3                       // of a gateway that may be deaf; the last is well before recallEnd
	steadyGap   = 1200 * time.Millisecond // traffic is steady without a longer pause,
	steadyCount = 5                       // once it was seen so many times
)

// signs is what a gateway observes at one moment.
type signs struct {
	sides
	lostMore  bool      // a gateway was lost since the last observation
	lostFewer bool      // a lost gateway has synced, exited or been evicted since then
	device    bool      // a device was heard since then
	called    bool      // an initiation was sent since then
	network   time.Time // when the last probe began that the network answered
	asked     bool      // the lost gateways have had the time to reply through their trunks
	pinned    bool      // this gateway owns a device that cannot move to the other side
	trial     trialResult
}

// isolation decides the reach of a gateway. It has no clock, and its owner serializes the calls.
type isolation struct {
	reach   reach
	since   time.Time // in that reach
	muted   bool      // no datagram may leave
	called  bool      // an initiation was sent in that reach
	retry   time.Time // before which an answer of the network does not end isolated
	retries int

	witnessed bool // that reach began with a sign of a device
	woken     bool // a device has ended the isolation; it may be quiet, so the gateway does not mute itself again
	recalled  bool // the device of the last trial was called back, or a woken gateway got no answer
	passed    bool // the last trial has found the others dead
	deferred  bool // sides.defers at the last observation

	heard  time.Time // a device, last
	streak int       // observations of devices without a pause of steadyGap
}

// observe takes the signs, at least with each heartbeat.
func (i *isolation) observe(s signs, now time.Time) {
	if s.device {
		if now.Sub(i.heard) > steadyGap {
			i.streak = 0
		}
		i.heard, i.streak = now, i.streak+1
	}
	i.called = i.called || s.called
	i.woken = i.woken && !s.lostMore || i.muted && s.device
	next := i.next(s, now)
	if i.deferred && !s.defers && next != connected && next != rejoining { // the other side has ceased to reply: start over
		*i = isolation{reach: listening, since: now}
		return
	}
	i.deferred, i.passed = s.defers, i.passed && !s.lostMore
	i.muted = next == isolated || next == rejoining && i.muted && !s.device && !s.lostFewer
	if next == i.reach {
		return
	}
	failed := s.trial == trialRecalled || s.trial == trialUnanswered && next == deferring
	switch {
	case next == connected:
		i.retry, i.retries, i.recalled = time.Time{}, 0, false
	case i.backsOff(s, now): // the next trial keeps its time
	case failed, next == isolated && (i.reach == trying || i.reach == onTrial || i.networkWorks(s)):
		i.retry, i.retries = now.Add(firstRetry<<(2*min(i.retries, maxRetries-1))), i.retries+1
	}
	i.recalled, i.passed = i.recalled && s.trial == trialOpen || failed, s.trial == trialPassed
	i.woken = i.woken && next != connected && next != isolated
	i.reach, i.since, i.called, i.witnessed = next, now, false, s.device
}

func (i *isolation) next(s signs, now time.Time) reach {
	age := now.Sub(i.since)
	switch {
	case !s.anyLost:
		return connected
	case s.lostFewer && i.reach != connected:
		return rejoining
	case s.defers && (i.mayClaim() || i.reach == onTrial):
		return listening
	}
	switch i.reach {
	case connected:
		if s.lostMore && s.doubts() {
			return listening
		}
	case listening:
		return i.afterListening(s, now)
	case trying:
		if s.device || age >= tryTime && !i.called {
			return connected
		} else if age >= tryTime {
			return isolated
		}
	case onTrial:
		return i.afterTrial(s)
	case deferring:
		if !s.defers && !i.backsOff(s, now) {
			return listening
		}
	case isolated:
		if s.device || s.defers && s.pinned || !s.defers && (s.hearsPeer && !s.outnumbered || i.networkWorks(s) && i.mayRetry(now)) {
			return rejoining
		}
	case rejoining:
		if age >= rejoinTime && i.muted && s.defers && !s.pinned && !i.woken {
			return isolated
		} else if age >= rejoinTime {
			return listening
		}
	}
	return i.reach
}

// afterListening uses the devices as witnesses. If the larger side lives, it takes those of this gateway at once. So
// steady traffic that stops together with the heartbeats shows a split, and traffic that goes on shows a death.
func (i *isolation) afterListening(s signs, now time.Time) reach {
	age := now.Sub(i.since)
	deserted := s.outnumbered && i.streak >= steadyCount && i.since.Sub(i.heard) < listenTime
	switch {
	case s.outnumbered && age < leaveTime, s.doubts() && !s.asked:
		return listening
	case s.defers || i.backsOff(s, now):
		// Where the other side takes over, packets for the devices that it has taken must not draw them back.
		if s.device || i.woken || s.pinned || !s.outnumbered || s.defers && !s.overtaken {
			return deferring
		}
	case s.outnumbered && (s.device || i.woken || i.networkWorks(s) && !deserted):
		return onTrial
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

func (i *isolation) afterTrial(s signs) reach {
	switch {
	case s.trial == trialPassed, s.trial == trialUnanswered && (s.hearsPeer || !i.heard.Before(i.since)):
		return connected
	case s.trial == trialRecalled && (i.witnessed || s.pinned), s.trial != trialOpen && i.woken:
		return deferring
	case s.trial != trialOpen:
		return isolated
	}
	return onTrial
}

// backsOff reports whether it is too early for another trial.
func (i *isolation) backsOff(s signs, now time.Time) bool {
	return s.outnumbered && i.recalled && !i.mayRetry(now)
}

func (i *isolation) networkWorks(s signs) bool { return s.hearsPeer || !s.network.Before(i.since) }

// mayRetry reports whether the next attempt is due. A gateway that has heard a device is not deaf, and never gives up.
func (i *isolation) mayRetry(now time.Time) bool {
	return (i.recalled || i.retries <= maxRetries) && now.After(i.retry)
}

// mayClaim reports whether the devices of lost gateways may be taken over.
func (i *isolation) mayClaim() bool { return i.reach == connected || i.reach == trying }

// wantsProbe reports whether an answer of the network could change the reach.
func (i *isolation) wantsProbe(now time.Time) bool {
	return i.reach == listening || !i.deferred && i.reach == isolated && i.mayRetry(now)
}
