package session

import "time"

// reach is what a gateway concludes about itself when other gateways fall silent. They may be dead, or this one may be
// cut off or deaf. A device follows any authentic message, so a wrong claim takes it from a gateway that serves it well.
//
//	           hears no peer, or is outnumbered          the network answers
//	connected ────────────────────────────────► listening ─────────────────► trying
//	    ▲                                        ▲   │ nothing comes, or        │ no device answers
//	    │ from listening and trying:             │   ▼ its devices have left    │
//	    │ a device is heard                      │ isolated ◄───────────────────┘
//	    │ from all: no gateway is lost           │   │ something comes
//	                                           rejoining
type reach uint8

const (
	connected reach = iota // takes devices over and recalls them
	listening              // serves its devices, and waits for a sign before it takes others
	trying                 // takes devices over, and calls a few to learn whether it hears them
	isolated               // sends nothing
	rejoining              // gives the links time to come back, and with them the news of who serves which device
)

const (
	leaveTime   = 300 * time.Millisecond  // in which the devices of the smaller side follow the larger one
	listenTime  = 1500 * time.Millisecond // leaveTime and steadyGap
	tryTime     = 800 * time.Millisecond  // ends before the engine renews keys that were taken over
	rejoinTime  = 3 * time.Second         // the mesh redials within that
	firstRetry  = time.Minute             // of an isolated gateway whose network works; each next takes four times as long
	maxRetries  = 3                       // the last is well before recallEnd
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
}

// isolation decides the reach of a gateway. It has no clock, and its owner serializes the calls.
type isolation struct {
	reach   reach
	since   time.Time // in that reach
	muted   bool      // no datagram may leave
	called  bool      // an initiation was sent in that reach
	retry   time.Time // before which an answer of the network does not end isolated
	retries int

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
	next := i.next(s, now)
	i.muted = next == isolated || next == rejoining && i.muted && !s.device && !s.lostFewer
	if next == i.reach {
		return
	}
	switch {
	case next == connected:
		i.retry, i.retries = time.Time{}, 0
	case next == isolated && (i.reach == trying || i.networkWorks(s)):
		i.retry, i.retries = now.Add(firstRetry<<(2*min(i.retries, maxRetries))), i.retries+1
	}
	i.reach, i.since, i.called = next, now, false
}

func (i *isolation) next(s signs, now time.Time) reach {
	age, sure := now.Sub(i.since), s.hearsPeer && !s.outnumbered
	switch {
	case !s.anyLost:
		return connected
	case s.lostFewer && i.reach != connected:
		return rejoining
	}
	switch i.reach {
	case connected:
		if s.lostMore && !sure {
			return listening
		}
	case listening:
		return i.afterListening(s, age)
	case trying:
		if s.device || age >= tryTime && !i.called {
			return connected
		} else if age >= tryTime {
			return isolated
		}
	case isolated:
		if s.device || sure || i.networkWorks(s) && i.mayRetry(now) {
			return rejoining
		}
	case rejoining:
		if age >= rejoinTime {
			return listening
		}
	}
	return i.reach
}

// afterListening uses the devices as witnesses. If the larger side lives, it takes those of this gateway at once. So
// steady traffic that stops together with the heartbeats shows a split, and traffic that goes on shows a death.
func (i *isolation) afterListening(s signs, age time.Duration) reach {
	deserted := s.outnumbered && i.streak >= steadyCount && i.since.Sub(i.heard) < listenTime
	switch {
	case s.outnumbered && age < leaveTime:
		return listening
	case s.device, s.hearsPeer && !deserted:
		return connected
	case i.networkWorks(s) && !deserted:
		return trying
	case age >= listenTime:
		return isolated
	}
	return listening
}

func (i *isolation) networkWorks(s signs) bool { return s.hearsPeer || !s.network.Before(i.since) }

func (i *isolation) mayRetry(now time.Time) bool {
	return i.retries <= maxRetries && now.After(i.retry)
}

// mayClaim reports whether the devices of lost gateways may be taken over.
func (i *isolation) mayClaim() bool { return i.reach == connected || i.reach == trying }

// wantsProbe reports whether an answer of the network could change the reach.
func (i *isolation) wantsProbe(now time.Time) bool {
	return i.reach == listening || i.reach == isolated && i.mayRetry(now)
}
