package vpn

import (
	"net/netip"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

const (
	priorityQueueSize = 4096
	queueSize         = 1 << 15                    // of the other queues: all devices of a large site may knock at once
	maxWait           = RekeyTimeout - time.Second // of a message; a little later its sender has given it up
	loadThreshold     = 1024                       // initiations waiting from which on a flood makes cookies required
	floodDoubt        = 64                         // handshakeQueue.doubt from which on they count as a flood
	loadLatch         = time.Second                // how long cookies stay required at least
)

// handshakeMessage is a received handshake message that waits for a worker. Its length fits its type, and mac1 is
// right, if the type has one.
type handshakeMessage struct {
	bytes    [initiationSize]byte
	size     int
	from     conn.Endpoint
	addr     netip.AddrPort // of from
	queued   time.Duration  // when, on the engine's clock
	injected bool           // passed here by another gateway: not to be steered again
	pinhole  bool           // addressed to the gateway key
}

func newHandshakeMessage(m []byte, from conn.Endpoint, injected bool) *handshakeMessage {
	d := &handshakeMessage{from: from, addr: addrPort(from), injected: injected, size: len(m)}
	copy(d.bytes[:], m)
	return d
}

func (d *handshakeMessage) message() []byte { return d.bytes[:d.size] }
func (d *handshakeMessage) sender() sender {
	return sender{d.addr, messageType(d.message()), d.pinhole}
}

// handshakeQueue is where handshake messages wait for a worker. There are several queues, so that a flood of one kind
// cannot displace the others:
//
//	priority  answers to our own messages; few initiations from each known address of a device   three turns of four
//	regular   other initiations; under load only with a valid cookie                             ┐ the rest, and turns
//	steered   initiations that another gateway has passed here                                   ┘ that priority leaves
//	spare     like regular, but to the gateway key: a device can do without them for a while     before all, one turn of 17
//
// A cookie delays a device by 5 s, and helps only against forged initiations. After a power cut thousands of authentic
// ones arrive at once, and are better off waiting. So the length of the queues does not tell load. The gateway is under
// load for one second
//
//   - when loadThreshold initiations wait and most of the recent ones were not authentic or repeated their sender;
//   - when a queue is full;
//   - whenever loadThreshold were rejected: asked for a cookie, replaced, or dropped after maxWait.
//
// Under load, and always in priority, a newer initiation replaces the one that waits from the same address and port: a
// device needs only one answer, and nobody gets more than one place, not even behind the address of a NAT. So an
// attacker who forges a device's address and port can displace its initiation. The cookie reply then goes to the
// device, which tries again after 5 s. Preventing that would cost the computations that cookies save.
type handshakeQueue struct {
	wake        chan struct{} // capacity 1: a message waits for a worker
	wakeCookies chan struct{} // capacity 1: an initiation waits for a cookie reply

	mu                                sync.Mutex // guards the fields below
	priority, regular, steered, spare fairQueue
	needCookie                        fairQueue // get a cookie reply
	turn                              uint
	doubt                             int           // by how many the suspect initiations outnumber the authentic ones, since nothing waited
	loadedUntil                       time.Duration // on the engine's clock; 0: never under load
	rejected                          int           // regular initiations without a place since loadedUntil was set
	loadedTime                        time.Duration // sum of all time under load
}

func newHandshakeQueue() *handshakeQueue {
	return &handshakeQueue{
		wake: make(chan struct{}, 1), wakeCookies: make(chan struct{}, 1),
		priority: newFairQueue(priorityQueueSize), regular: newFairQueue(queueSize), steered: newFairQueue(queueSize),
		spare: newFairQueue(queueSize), needCookie: newFairQueue(cookieQueue),
	}
}

// enqueue passes a handshake message to the workers. It copies the message and never blocks. Messages that answer
// nothing or have a wrong mac1 are dropped before they take a place.
func (g *Gateway) enqueue(m []byte, from conn.Endpoint, injected bool) {
	kind := messageType(m)
	pinhole := !injected && !IsStream(addrPort(from)) && (g.pinholes.addressed(m) || g.answeredTrunk(m) != nil)
	if kind != typeInitiation && !pinhole && g.awaitingPeer(m) == nil {
		g.count.badHandshake.Add(1)
		g.reportStrayResponse(m, from)
		return
	}
	if kind != typeCookie && !pinhole && !g.identities.addressed(m) {
		g.count.badMAC.Add(1)
		g.reportStray(from)
		return
	}
	if kind == typeInitiation && !pinhole {
		g.count.initiationsReceived.Add(1)
	}
	now := g.now()
	d := newHandshakeMessage(m, from, injected)
	d.pinhole = pinhole
	queue, full := &g.handshakes.regular, &g.count.queueFull
	switch {
	case injected:
		queue = &g.handshakes.steered
	case kind != typeInitiation || g.hasPriority(d.addr, now):
		queue = &g.handshakes.priority
	case g.handshakes.underLoad(now) && !g.cookiesFor(d).checkMAC2(m, d.addr, time.Now()):
		if [macSize]byte(m[len(m)-macSize:]) != [macSize]byte{} {
			g.count.badCookie.Add(1)
		}
		queue, full = &g.handshakes.needCookie, &g.count.cookiesHeld
	case pinhole:
		queue = &g.handshakes.spare
	}
	replaced, dropped := g.handshakes.put(queue, d, now)
	switch {
	case replaced:
		g.count.replaced.Add(1)
	case dropped:
		full.Add(1)
	}
}

// awaitingPeer returns the device that a response or cookie reply may come from; nil: none.
func (g *Gateway) awaitingPeer(m []byte) *peer {
	if messageType(m) == typeResponse {
		return g.pending.get(le.Uint32(m[8:]))
	}
	index := le.Uint32(m[4:])
	if p := g.pending.get(index); p != nil {
		return p
	}
	if kp := g.indices.get(index); kp != nil {
		return kp.peer
	}
	return nil
}

// underLoad reports whether regular initiations need a cookie.
func (q *handshakeQueue) underLoad(now time.Duration) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return now < q.loadedUntil
}

// put adds a message. It may replace or drop this or another one.
func (q *handshakeQueue) put(queue *fairQueue, d *handshakeMessage, now time.Duration) (replaced, dropped bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	d.queued = now
	unproven := queue == &q.regular || queue == &q.spare
	if unproven && queue.newest[d.sender()] != nil {
		q.suspect()
	}
	one := now < q.loadedUntil || queue == &q.priority && messageType(d.message()) == typeInitiation
	replaced = one && queue.replace(d)
	if queue == &q.needCookie || replaced && unproven {
		q.rejected++
	}
	if !replaced {
		dropped = !queue.push(d)
	}
	flood := q.regular.size+q.spare.size >= loadThreshold && q.doubt >= floodDoubt
	if flood || dropped && unproven || q.rejected >= loadThreshold {
		q.loadedTime += now + loadLatch - max(now, q.loadedUntil)
		q.loadedUntil, q.rejected = now+loadLatch, 0
	}
	if queue == &q.needCookie {
		wake(q.wakeCookies)
	} else {
		wake(q.wake)
	}
	return replaced, dropped
}

// suspect counts an initiation as forged. Called with mu held.
func (q *handshakeQueue) suspect() { q.doubt = min(q.doubt+1, 2*floodDoubt) }

// authentic notes that an initiation which was taken has proven to be a device's new one.
func (q *handshakeQueue) authentic() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.doubt = max(q.doubt-2, 0) // take has suspected it
}

// take returns the next message for a worker; nil: none waits. expired counts those that have waited for too long.
func (q *handshakeQueue) take(now time.Duration) (d *handshakeMessage, expired uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, queue := range q.nextTurn() {
		for d = queue.pop(); d != nil && now-d.queued > maxWait; d = queue.pop() {
			expired++
			if queue == &q.regular {
				q.rejected++
			}
		}
		if d != nil {
			break
		}
	}
	if q.priority.size+q.regular.size+q.steered.size+q.spare.size == 0 {
		q.doubt = 0
		return d, expired
	}
	if messageType(d.message()) == typeInitiation && !d.injected {
		q.suspect()
	}
	wake(q.wake)
	return d, expired
}

// nextTurn returns the queues in the order in which they are asked. Called with mu held.
func (q *handshakeQueue) nextTurn() [4]*fairQueue {
	q.turn = (q.turn + 1) % 17
	switch {
	case q.turn == 0:
		return [4]*fairQueue{&q.spare, &q.priority, &q.regular, &q.steered}
	case q.turn%8 == 0:
		return [4]*fairQueue{&q.regular, &q.steered, &q.priority, &q.spare}
	case q.turn%8 == 4:
		return [4]*fairQueue{&q.steered, &q.regular, &q.priority, &q.spare}
	case q.turn%2 == 1:
		return [4]*fairQueue{&q.priority, &q.steered, &q.regular, &q.spare}
	}
	return [4]*fairQueue{&q.priority, &q.regular, &q.steered, &q.spare}
}

// takeHandshake is take that counts what it drops.
func (g *Gateway) takeHandshake() *handshakeMessage {
	d, expired := g.handshakes.take(g.now())
	g.count.queueFull.Add(expired)
	return d
}

// Waiting returns how many initiations from unknown addresses wait for a worker: most are sessions to come. It returns 0
// during a flood.
func (g *Gateway) Waiting() int {
	q, now := g.handshakes, g.now()
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.doubt >= floodDoubt || now < q.loadedUntil {
		return 0
	}
	return q.regular.size
}

// takeNeedCookie returns the next initiation to answer with a cookie; nil: none waits.
func (q *handshakeQueue) takeNeedCookie() *handshakeMessage {
	q.mu.Lock()
	defer q.mu.Unlock()
	d := q.needCookie.pop()
	if q.needCookie.size > 0 {
		wake(q.wakeCookies)
	}
	return d
}

// wake fills a channel of capacity 1.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// timeLoaded is how long the gateway was under load in total.
func (q *handshakeQueue) timeLoaded(now time.Duration) time.Duration {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.loadedTime - max(q.loadedUntil-now, 0)
}
