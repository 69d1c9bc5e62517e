package vpn

import (
	"bytes"
	"cmp"
	"slices"
	"sync"
	"time"
)

// A load balancer moves the flow of a device to another gateway without notice, and often to another source port. From
// that moment the old route is closed, so the new route must work at once.

const (
	// candidateRetry is how long an initiation to a candidate address may go unanswered while the device sends from there.
	candidateRetry = time.Second
	// candidateInterval is the least time between the first two initiations that candidates cause. The time doubles with each
	// further initiation: replays may come from any address, and an initiation cancels the handshake that is under way.
	candidateInterval = 200 * time.Millisecond
	maxCandidateCalls = 6 // from which on the interval exceeds RekeyTimeout, so that a retransmission comes first

	maxEarlyMessages = 1024        // that wait for their channels
	maxEarlySize     = 2048        // bytes; more than any tunnel MTU needs
	earlyLifetime    = time.Second // after which a message is no longer passed on
)

// SetBehindBalancer tells the engine whether devices reach it through a load balancer.
func (g *Gateway) SetBehindBalancer(is bool) { g.behindBalancer.Store(is) }

// Renew starts a handshake with a device that has a session, unless one was started within RekeyTimeout. It does not block.
func (g *Gateway) Renew(k Key) {
	if p := g.peer(k); p != nil {
		g.requestHandshake(p, g.now())
	}
}

// PassedWithin reports whether this gateway, as a proxy, has passed on a datagram of a device within the last d.
func (g *Gateway) PassedWithin(k Key, d time.Duration) bool {
	return slices.ContainsFunc(g.channels.list([]Key{k}), func(c *channel) bool {
		at := time.Duration(c.passed.Load())
		return at != 0 && g.now()-at < d
	})
}

// callCandidate starts a handshake that goes to a candidate address, too. It does not wait for RekeyTimeout, because the last
// initiation has most likely gone to an address that the device has left. Called with p.mu held.
func (g *Gateway) callCandidate(p *peer, from *endpoint) {
	now := g.now()
	age := now - time.Duration(p.sentHandshake.Load())
	known := p.candidate
	if known == nil {
		p.candidateCalls = 0
	} else if age < candidateInterval<<(p.candidateCalls-1) || age < candidateRetry && known.route() == from.route() {
		if p.candidateCalls == maxCandidateCalls {
			p.candidate = from // for the next retransmission
		}
		return
	}
	p.candidate, p.candidateCalls = from, min(p.candidateCalls+1, maxCandidateCalls)
	p.sentHandshake.Store(0)
	g.requestHandshake(p, now)
}

// destinations returns where an initiation goes: to the candidate address, if there is one, and always to the known address.
// The device answers the first copy, and drops the second as a replay. Called with p.mu held.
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

// earlyMessages holds what owners have sent into channels that this proxy has not opened yet. The request to open a
// channel takes the mesh, and the owner's first answer overtakes it.
type earlyMessages struct {
	mu      sync.Mutex     // guards the field below
	waiting []earlyMessage // oldest first
}

type earlyMessage struct {
	channel channelID
	message []byte
	arrived time.Duration // on the engine's clock
}

// put copies a message. It drops the oldest message if there is no room.
func (e *earlyMessages) put(channel channelID, m []byte, now time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(e.waiting) == maxEarlyMessages {
		e.waiting = e.waiting[1:]
	}
	e.waiting = append(e.waiting, earlyMessage{channel, bytes.Clone(m), now})
}

// take removes and returns the messages of a channel, and drops all that have waited for too long.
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

// holdEarly keeps a message for a channel that is not open, and reports whether it has. header is that of its datagram.
func (g *Gateway) holdEarly(m []byte, header uint32, from *partner, now time.Duration) bool {
	if from == nil || header&directionMask != toProxy || len(m) > maxEarlySize {
		return false
	}
	id := channelID{from, header >> 8, true}
	g.early.put(id, m, now)
	g.passEarly(id) // the channel may have been opened meanwhile
	return true
}

// passEarly passes on the messages that wait for a channel, if the channel is open.
func (g *Gateway) passEarly(id channelID) {
	g.channels.mu.RLock()
	c := g.channels.byID[id]
	g.channels.mu.RUnlock()
	if c == nil {
		return
	}
	if messages := g.early.take(id, g.now()); len(messages) > 0 {
		g.count.passedToDevices.Add(uint64(len(messages)))
		g.send(messages, c.device)
	}
}
