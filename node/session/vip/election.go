package vip

import (
	"bytes"
	"math"
	"time"

	"gatemesh/cluster"
)

// Lifetime is how long the kernel keeps an address that is not renewed. Linux takes up to a quarter of a second more.
const Lifetime = 2 * time.Second

const (
	leftover       = Lifetime + time.Second // after which the kernel of a former holder is surely silent
	repeatInterval = 150 * time.Millisecond // least time between renewals, probes or announcements: one for each heartbeat
	probeWait      = 50 * time.Millisecond  // for an objection to the first probe
	splitWait      = 150 * time.Millisecond // the same if the holder may be alive, and busy
	objectionTime  = 700 * time.Millisecond // for which an objection counts: three more probes
	defenceGap     = 20 * time.Millisecond  // least time between two answers to probes
	patrolInterval = time.Second            // between the probes by which a holder finds another one
	remindInterval = 10 * time.Second       // between announcements for hosts that missed the first ones
	stallGap       = 500 * time.Millisecond // without a heartbeat, after which others may have taken the address
	doubtTime      = 150 * time.Millisecond // for which a gateway only listens after a stall
	meshFirst      = 350 * time.Millisecond // for which two holders leave the decision to their heartbeats
	lingerTime     = time.Second            // for which a holder that left still receives, and sends, what is under way
	neededTime     = 10 * time.Second       // for which a question in vain counts: devices retry after 5 s
)

// Standing is how fit a gateway is to hold addresses. Unsure and Isolated are set aside when a host of the segment asks
// for the address in vain: then this gateway is not deaf, and no other one holds it.
type Standing struct {
	Priority Priority
	Split    bool // a gateway has fallen silent and may still run
	Yields   bool // if the cluster is split, the other side comes first: it does not remind the segment
	Unsure   bool // the gateways that it has lost may be well: it takes no address
	Isolated bool // it hears no device either: it keeps none
}

// view is what an election knows besides the frames of the segment.
type view struct {
	Standing
	peers     claims
	heartbeat time.Time // the last of this gateway
}

// actions are what to do after a step, in this order.
type actions struct {
	remove, renew   bool // the address
	announce, probe bool
	taken           bool // the address is to lead here from now on, or again
}

// election decides whether this gateway holds one address. It has no clock and does no I/O.
type election struct {
	self   cluster.GatewayID
	mac    MAC
	own    Claim
	latest uint32 // the greatest term that it has seen

	stepped, renewed, announced, probed time.Time // last

	probing   time.Time // since; zero: it does not
	doubt     time.Time // until
	insist    time.Time // until when announcements are repeated
	linger    time.Time // when to remove the address; zero: it is held, or removed
	defend    bool      // a probe waits for its answer
	overslept bool      // it has lost the address in a stall, and no heartbeat has named a holder since
	contested bool      // another gateway held it at the last step, and was not leaving
	held      time.Time // when another gateway was last known to hold it
	needed    time.Time // when a host last asked for it in vain

	rival, senior, foreign, asker sighting // senior: a rival with a lower MAC
}

// sighting is a run of like frames from one host.
type sighting struct {
	from        MAC
	first, last time.Time
}

// add begins a new run after a pause, or for another host.
func (s *sighting) add(from MAC, now time.Time, pause time.Duration) {
	if from != s.from || !s.within(pause, now) {
		s.from, s.first = from, now
	}
	s.last = now
}

func (s sighting) within(d time.Duration, now time.Time) bool { return now.Sub(s.last) < d }
func (s sighting) span() time.Duration                        { return s.last.Sub(s.first) }

// hear takes a frame of another host.
func (e *election) hear(f Frame, now time.Time) {
	switch f.Kind {
	case Probe:
		e.defend = e.own.Holds
	case Announcement:
		e.held, e.insist = now, now.Add(leftover)
		e.rival.add(f.From, now, objectionTime)
		if bytes.Compare(f.From[:], e.mac[:]) < 0 {
			e.senior.add(MAC{}, now, objectionTime) // several count as one
		}
	case Answer:
		if now.Sub(e.held) > leftover {
			e.foreign.add(f.From, now, 2*patrolInterval)
		}
	case Question: // hosts repeat theirs after a second (RFC 4861 section 10, RETRANS_TIMER)
		const pause = 2500 * time.Millisecond
		if e.own.Holds || f.From != e.asker.from && e.asker.within(pause, now) {
			return
		}
		if e.asker.add(f.From, now, pause); e.asker.span() > objectionTime && e.asker.first.After(e.held) {
			e.needed = now
		}
	}
}

// step decides. It is called after each heartbeat, frame and change of the claims, and soon again while hurried.
func (e *election) step(v view, now time.Time) (do actions) {
	if now.Sub(e.stepped) > stallGap || now.Sub(v.heartbeat) > stallGap {
		e.doubt, e.probing = now.Add(doubtTime), time.Time{}
	}
	e.stepped = now
	if now.Sub(e.needed) < neededTime {
		v.Unsure, v.Isolated = false, false
	}
	if e.own.Priority = v.Priority; v.Isolated {
		e.own.Priority = Unfit
	}
	all, term, claimed, contested := claims{e.self: e.own}, e.own.Term, false, false
	for n, c := range v.peers {
		all[n], term = c, max(term, c.Term)
		if c.Holds {
			e.held, claimed, contested = now, true, contested || c.Priority != Leaving
		}
	}
	e.latest = max(e.latest, term)
	switch s := all.status(e.own.Addr); {
	case !e.own.Holds:
		do.taken = e.mayTake(s, v, now)
	case s.Holder != e.self && e.own.Priority == Leaving:
		e.own.Holds, e.linger = false, now.Add(lingerTime)
	case s.Holder != e.self, e.own.Priority == Unfit, now.Sub(e.renewed) > Lifetime, e.outranked(claimed, now):
		e.own.Holds, e.linger, e.overslept = false, now, now.Before(e.doubt)
	case now.Before(e.doubt):
	default: // if another one has had it meanwhile, the segment may still send there
		do.taken = !contested && (e.contested || term > e.own.Term)
	}
	e.contested, e.overslept = contested, e.overslept && !claimed && !do.taken
	if do.taken {
		e.own.Holds, e.own.Term = true, min(e.latest, math.MaxUint32-1)+1
		e.senior = sighting{} // the former holder
		e.insist, e.probing, e.linger = now.Add(leftover), time.Time{}, time.Time{}
		e.renewed, e.announced, e.probed = time.Time{}, time.Time{}, now
	}
	return e.withChores(do, v.Standing, now)
}

// mayTake reports whether to take the address now, and begins or ends the probing.
func (e *election) mayTake(s Status, v view, now time.Time) bool {
	first := len(s.Next) > 0 && s.Next[0] == e.self && !now.Before(e.doubt)
	if !first || !s.Holder.IsZero() {
		e.probing = time.Time{}
		return first && v.peers[s.Holder].Priority == Leaving && e.own.Priority > Leaving
	}
	if e.probing.IsZero() {
		e.probing, e.probed = now, time.Time{}
	}
	wait := probeWait
	if e.overslept {
		wait = objectionTime
	} else if v.Split {
		wait = splitWait
	}
	objects := func(s sighting) bool { return s.within(objectionTime, now) && !s.last.Before(e.probing) }
	return !v.Unsure && now.Sub(e.probing) >= wait && !objects(e.rival) && !objects(e.foreign)
}

// outranked reports whether the segment shows a holder to which this one gives way. claimed: heartbeats show one.
func (e *election) outranked(claimed bool, now time.Time) bool {
	if now.Before(e.doubt) {
		return e.rival.within(doubtTime, now)
	}
	return !claimed && e.senior.within(repeatInterval, now) && e.senior.span() >= meshFirst
}

// withChores adds what is due.
func (e *election) withChores(do actions, s Standing, now time.Time) actions {
	due := func(last *time.Time, interval time.Duration) bool {
		if now.Sub(*last) < interval {
			return false
		}
		*last = now
		return true
	}
	if !e.linger.IsZero() && !now.Before(e.linger) {
		do.remove, e.linger = true, time.Time{}
	}
	if !e.own.Holds || now.Before(e.doubt) {
		do.probe = (e.own.Holds || !e.probing.IsZero()) && due(&e.probed, repeatInterval)
		return do
	}
	relieved := e.own.Priority == Leaving && now.Sub(e.rival.first) < meshFirst // the claim of the next holder is under way
	quiet := s.Unsure && !e.rival.within(objectionTime, now)                    // it may be deaf
	do.renew = due(&e.renewed, repeatInterval)
	do.probe = due(&e.probed, patrolInterval)
	do.announce = e.defend && due(&e.announced, defenceGap) ||
		now.Before(e.insist) && !relieved && !quiet && due(&e.announced, repeatInterval) ||
		!s.Yields && !quiet && due(&e.announced, remindInterval)
	e.defend = e.defend && !do.announce
	return do
}

// hurried reports whether the next step must not wait for a heartbeat.
func (e *election) hurried(now time.Time) bool {
	return now.Sub(e.probing) < objectionTime || now.Before(e.doubt) || e.own.Holds && e.defend
}
