package vpn

import (
	"bytes"
	"cmp"
	"slices"
	"sync"
	"time"
)

// A load balancer moves a device's flow to another gateway without notice, often with a new source port. The old route
// stops working at that moment, so the new route must work at once.

const (
	// candidateRetry is the minimum time between two initiations to the same candidate address.
	candidateRetry = time.Second
	// candidateInterval is the minimum time between the first and the second initiation to candidate addresses. The
	// interval doubles with each further initiation. Each initiation cancels the handshake in progress. Without the
	// doubling, an attacker who replays messages from changing addresses could keep any handshake from completing.
	candidateInterval = 200 * time.Millisecond
	// at this count the interval exceeds RekeyTimeout, so the regular retransmission is sent first
	maxCandidateAttempts = 6

	maxEarlyMessages = 1024        // maximum number of messages that wait for their proxy channel to open
	maxEarlySize     = 2048        // bytes; more than any tunnel MTU needs
	earlyLifetime    = time.Second // older messages are dropped
)

// SetBehindBalancer tells the engine whether devices reach it through a load balancer.
func (e *Engine) SetBehindBalancer(is bool) { e.behindBalancer.Store(is) }

// Renew starts a handshake with a device that has a session, unless one was started within RekeyTimeout. It does not
// block.
func (e *Engine) Renew(k Key) {
	if p := e.peer(k); p != nil {
		e.requestHandshake(p, e.now())
	}
}

// PassedWithin reports whether this gateway has proxied a datagram from the device within the last d.
func (e *Engine) PassedWithin(k Key, d time.Duration) bool {
	return slices.ContainsFunc(e.channels.list([]Key{k}), func(c *channel) bool {
		at := time.Duration(c.passed.Load())
		return at != 0 && e.now()-at < d
	})
}

// initiateToCandidate starts a handshake, and sends the initiation to a candidate address as well as to the known
// address. It does not wait for RekeyTimeout, because the last initiation probably went to an address that the device
// has left. Called with p.mu held.
func (e *Engine) initiateToCandidate(p *peer, from *endpoint) {
	now := e.now()
	age := now - time.Duration(p.sentHandshake.Load())
	known := p.candidate
	if known == nil {
		p.candidateAttempts = 0
	} else if age < candidateInterval<<(p.candidateAttempts-1) ||
		(age < candidateRetry && known.route() == from.route()) {
		if p.candidateAttempts == maxCandidateAttempts {
			p.candidate = from // for the next retransmission
		}
		return
	}
	p.candidate = from
	p.candidateAttempts = min(p.candidateAttempts+1, maxCandidateAttempts)
	p.sentHandshake.Store(0)
	e.requestHandshake(p, now)
}

// destinations returns where an initiation goes: to the candidate address, if there is one, and always to the known
// address. The device answers the first copy, and drops the second as a replay. Called with p.mu held.
func (p *peer) destinations() (to []*endpoint) {
	known := cmp.Or(p.target, p.endpoint.Load())
	if known == nil {
		return nil
	}
	if p.candidate != nil && p.candidate.route() != known.route() {
		to = append(to, p.candidate)
	}
	return append(to, known)
}

// earlyMessages buffers messages that serving gateways sent on channels which this proxy has not opened yet. The
// request to open a channel travels over the mesh, so the serving gateway's first reply can overtake it.
type earlyMessages struct {
	mu      sync.Mutex     // guards the field below
	waiting []earlyMessage // oldest first
}

type earlyMessage struct {
	channel channelID
	message []byte
	arrived time.Duration // on the engine's clock
}

// put stores a copy of a message. It drops the oldest message if the buffer is full.
func (e *earlyMessages) put(channel channelID, m []byte, now time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(e.waiting) == maxEarlyMessages {
		e.waiting = e.waiting[1:]
	}
	e.waiting = append(e.waiting, earlyMessage{channel, bytes.Clone(m), now})
}

// take removes and returns the messages of a channel, and drops all expired messages.
func (e *earlyMessages) take(channel channelID, now time.Duration) (messages [][]byte) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.waiting = slices.DeleteFunc(e.waiting, func(w earlyMessage) bool {
		expired := now-w.arrived >= earlyLifetime
		if !expired && w.channel == channel {
			messages = append(messages, w.message)
		}
		return expired || w.channel == channel
	})
	return messages
}

// holdEarly buffers a message for a channel that is not open yet, and reports whether it did. header is the datagram's
// channel header.
func (e *Engine) holdEarly(m []byte, header uint32, from *partner, now time.Duration) bool {
	if from == nil || header&directionMask != toProxy || len(m) > maxEarlySize {
		return false
	}
	id := channelID{from, header >> 8, true}
	e.early.put(id, m, now)
	e.passEarly(id) // the channel may have been opened meanwhile
	return true
}

// passEarly forwards a channel's buffered messages if the channel is open.
func (e *Engine) passEarly(id channelID) {
	e.channels.mu.RLock()
	c := e.channels.byID.Get(id)
	e.channels.mu.RUnlock()
	if c == nil {
		return
	}
	if messages := e.early.take(id, e.now()); len(messages) > 0 {
		e.count.stripes[sharedStripe].passedToDevices.Add(uint64(len(messages)))
		e.send(messages, c.device)
	}
}
