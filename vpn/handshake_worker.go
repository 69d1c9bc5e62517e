package vpn

import (
	"context"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/poll"
)

// Inject answers an initiation from device k that another gateway has forwarded here. It responds on route from, without calling
// Config.Steer. It copies the message, never blocks, and drops the message if the queue is full.
func (g *Gateway) Inject(k Key, initiation []byte, from Route) {
	if messageType(initiation) != typeInitiation {
		g.count.malformed.Add(1)
		return
	}
	ep, err := g.endpointOf(k, from)
	if err != nil {
		g.count.malformed.Add(1)
		return
	}
	g.count.initiationsInjected.Add(1)
	g.enqueue(initiation, ep, true)
}

// parseEndpoint is for addresses that come from the cluster; the packet path does not use it.
func (g *Gateway) parseEndpoint(addr netip.AddrPort) (conn.Endpoint, error) {
	if !addr.IsValid() || addr.Port() == 0 {
		return nil, fmt.Errorf("address %v of a device is not usable", addr)
	}
	if IsStream(addr) {
		return &streamEndpoint{addr}, nil
	}
	return g.cfg.Bind.ParseEndpoint(netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port()).String())
}

// Initiate starts a handshake with a device on the given route, regardless of earlier attempts, and retransmits for
// RekeyAttemptTime. It never blocks. It does nothing if a handshake on the same route was started within RekeyTimeout.
func (g *Gateway) Initiate(k Key, to Route) { g.requestInitiate(k, to, false) }

// InitiateOnce is like Initiate without retransmissions. Use it if the device's address is uncertain.
func (g *Gateway) InitiateOnce(k Key, to Route) { g.requestInitiate(k, to, true) }

func (g *Gateway) requestInitiate(k Key, to Route, once bool) {
	g.Unpause(k)
	ep, err := g.endpointOf(k, to)
	if err != nil || !g.initiations.put(initiationRequest{key: k, target: ep, once: once}) {
		g.count.requestsDropped.Add(1)
	}
}

// requestHandshake asks a worker to start a handshake with a device that has a session, unless one was tried within
// RekeyTimeout. The packet path may call it.
func (g *Gateway) requestHandshake(p *peer, now time.Duration) {
	if sent := p.sentHandshake.Load(); sent != 0 && now-time.Duration(sent) < RekeyTimeout {
		return
	}
	if !g.mayInitiate(p, now) {
		return
	}
	g.queueInitiation(p, false)
}

func (g *Gateway) queueInitiation(p *peer, retry bool) {
	if p.queued.Swap(true) {
		return
	}
	if !g.initiations.put(initiationRequest{key: p.key, peer: p, retry: retry}) {
		p.queued.Store(false)
		g.count.requestsDropped.Add(1)
	}
}

// maxRequests limits the outgoing initiations that wait for a worker.
const maxRequests = 1 << 17

// initiationRequest is an initiation to be sent.
type initiationRequest struct {
	key    Key
	peer   *peer         // nil: a call of Initiate
	target *endpoint     // set by Initiate
	call   *initiateCall // set when an Initiate request is queued
	retry  bool          // a retransmission
	once   bool          // set by InitiateOnce
}

// initiateCall is a call of Initiate that waits for a worker, or whose worker has not started the handshake yet.
type initiateCall struct {
	target *endpoint // from the latest call
	once   bool      // from the latest call
	queued bool
}

// initiationQueue holds the outgoing initiations that wait for a worker. Each device has at most one from Initiate and one from
// its session.
type initiationQueue struct {
	wake chan struct{} // capacity 1: there is something to take

	mu    sync.Mutex // guards the fields below
	queue []initiationRequest
	calls map[Key]*initiateCall // pending Initiate calls that were not cancelled
}

func newInitiationQueue() *initiationQueue {
	return &initiationQueue{wake: make(chan struct{}, 1), calls: make(map[Key]*initiateCall)}
}

// put queues a request and reports whether there was room. If an Initiate for the device is already queued, only its address is
// updated.
func (r *initiationQueue) put(q initiationRequest) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if q.peer == nil {
		q.call = r.calls[q.key]
		if q.call != nil && q.call.queued {
			q.call.target, q.call.once = q.target, q.once
			return true
		}
	}
	if len(r.queue) >= maxRequests {
		return false
	}
	if q.peer == nil {
		if q.call == nil {
			q.call = new(initiateCall)
			r.calls[q.key] = q.call
		}
		*q.call = initiateCall{target: q.target, once: q.once, queued: true}
	}
	r.queue = append(r.queue, q)
	wake(r.wake)
	return true
}

// take returns the oldest request; ok is false if there is none. Call begin before acting on an Initiate.
func (r *initiationQueue) take() (q initiationRequest, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for !ok && len(r.queue) > 0 {
		q = r.queue[0]
		r.queue[0] = initiationRequest{}
		r.queue = r.queue[1:]
		ok = q.call == nil || r.calls[q.key] == q.call
	}
	if len(r.queue) > 0 {
		wake(r.wake)
	} else {
		r.queue = nil
	}
	if ok && q.call != nil {
		q.target, q.once, q.call.queued = q.call.target, q.call.once, false
	}
	return q, ok
}

// begin marks a dequeued Initiate as started. It returns false if the request was cancelled meanwhile.
func (r *initiationQueue) begin(q initiationRequest) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.calls[q.key] != q.call {
		return false
	}
	if !q.call.queued { // otherwise Initiate was called again
		delete(r.calls, q.key)
	}
	return true
}

// cancel discards the device's Initiate request if it has not started.
func (r *initiationQueue) cancel(k Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.calls, k)
}

// handshakeWorker handles handshake messages and requests until ctx is done.
func (g *Gateway) handshakeWorker(ctx context.Context) error {
	for handled := 1; ; handled++ {
		if handled%128 == 0 { // forged initiations cause no system call
			poll.WakeMonitor()
		}
		select {
		case <-ctx.Done():
			return nil
		case <-g.initiations.wake:
			if q, ok := g.initiations.take(); ok {
				g.initiate(q)
			}
		case <-g.handshakes.wake:
			if d := g.takeHandshake(); d != nil {
				g.handleHandshake(d)
			}
		}
	}
}

func (g *Gateway) handleHandshake(d *handshakeMessage) {
	m := d.message()
	switch kind := messageType(m); {
	case kind == typeInitiation && d.backupPeer:
		g.handleBackupPeerInitiation(d)
	case kind == typeResponse && d.backupPeer:
		if p := g.answeredTrunk(m); p != nil {
			g.finishTrunk(p, m, newEndpoint(d.from))
		} else {
			g.handleBackupPeerResponse(d)
		}
	case kind == typeInitiation:
		g.handleInitiation(d)
	case kind == typeResponse:
		g.handleResponse(m, newEndpoint(d.from))
	case kind == typeCookie:
		g.handleCookie(m)
	}
}
