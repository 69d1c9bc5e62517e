package vpn

import (
	"hash/maphash"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/internal/keyed"
	"gatemesh/vpn/noise"
)

const (
	priorityQueueSize = 4096
	// size of each of the other queues; all devices of a large site may initiate at once
	queueSize     = 1 << 15
	maxWait       = RekeyTimeout - time.Second // maximum time in a queue; the sender gives up soon after
	loadThreshold = 1024                       // queue length from which a flood triggers cookies
	floodSuspects = 64                         // value of handshakeQueue.suspects that indicates a flood
	loadLatch     = time.Second                // minimum time for which cookies stay required
)

// What counts as a backlog. See HasBacklog.
const (
	backlogThreshold = 64 // number of waiting messages
	minCredit        = 16 // value of handshakeQueue.credit
)

// Responses to backup peers are paced by their confirmations, as TCP's segments are by acknowledgements. Otherwise the
// backup peers of a fleet would congest the devices' network just after a reconnect burst, and would repeat their
// handshakes. A response costs backupPace, which is refunded if the device confirms within backupWindow.
const (
	backupPace   = 5 * time.Millisecond
	backupWindow = time.Second // the cost at which further initiations wait: 200 responses
)

// handshakeMessage is a received handshake message that waits for a worker. Its length and, if it has one, its mac1 are
// valid.
type handshakeMessage struct {
	bytes  [initiationSize]byte
	size   int
	from   conn.Endpoint
	addr   netip.AddrPort // source address of the message
	queued time.Duration  // time of enqueuing, on the engine's clock
	// the initiation as another gateway has authenticated it; nil: received here, and may be steered
	injected   *noise.Incoming
	backupPeer bool // addressed to the gateway key
}

func newHandshakeMessage(m []byte, from conn.Endpoint) *handshakeMessage {
	d := &handshakeMessage{from: from, addr: addrPort(from), size: len(m)}
	copy(d.bytes[:], m)
	return d
}

func (d *handshakeMessage) message() []byte { return d.bytes[:d.size] }
func (d *handshakeMessage) sender() sender {
	return sender{d.addr, messageType(d.message()), d.backupPeer}
}

// handshakeQueue holds the handshake messages that wait for a worker. It has several queues, so that a flood of one
// kind cannot displace the others:
//
//	priority  answers to our own messages; few initiations from each known address of a device   three turns of four
//	regular   other initiations; under load only with a valid cookie                             ┐ the rest, and turns
//	steered   initiations that another gateway has passed here                                   ┘ that priority leaves
//	backup    like regular, but from backup peers to the gateway key; these are less urgent      before all, one turn of 17
//
// During a reconnect burst, the backup queue gets no turn at all; see DeferBackupPeers.
//
// A cookie delays a device by 5 s and helps only against forged initiations. After a power cut, thousands of authentic
// initiations arrive at once, and queuing serves them better. So queue length alone does not indicate load. The engine
// is under load for one second
//
//   - when loadThreshold initiations wait and most recent ones failed authentication or came from an already queued
//     sender;
//   - when a queue is full;
//   - whenever loadThreshold initiations were rejected: sent a cookie, replaced, or dropped after maxWait while most
//     recent ones failed authentication.
//
// Under load, and always in the priority queue, a new initiation replaces a waiting one from the same address and port.
// Each address and port thus takes at most one slot, which is enough because a device needs only one response. An
// attacker who forges a device's address and port can displace the device's initiation. The cookie reply then goes to
// the device, which retries after 5 s. Preventing this would cost the computations that cookies save.
type handshakeQueue struct {
	wake        chan struct{} // capacity 1: a message waits for a worker
	wakeCookies chan struct{} // capacity 1: an initiation waits for a cookie reply
	resume      *time.Timer   // fires when backupWindow has room again

	mu                                 sync.Mutex // guards the fields below
	priority, regular, steered, backup fairQueue
	needCookie                         fairQueue // initiations to answer with a cookie reply
	turn                               uint
	// number of suspect initiations minus authentic initiations, since the queues were last empty
	suspects    int
	loadedUntil time.Duration // on the engine's clock; 0: never under load
	rejected    int           // regular initiations rejected since loadedUntil was set
	loadedTime  time.Duration // sum of all time under load
	deferred    bool          // see DeferBackupPeers
	paced       time.Duration // when the responses to backup peers are paid for, on the engine's clock
	// number of authentic initiations minus other initiations, since the priority and regular queues were last empty
	credit int
}

func newHandshakeQueue() *handshakeQueue {
	resume := time.NewTimer(backupPace)
	resume.Stop()
	return &handshakeQueue{
		wake:        make(chan struct{}, 1),
		wakeCookies: make(chan struct{}, 1),
		resume:      resume,
		priority:    newFairQueue(priorityQueueSize),
		regular:     newFairQueue(queueSize),
		steered:     newFairQueue(queueSize),
		backup:      newFairQueue(queueSize),
		needCookie:  newFairQueue(cookieQueue),
	}
}

// enqueue passes a copy of a handshake message to the workers. It never blocks. Unsolicited replies and messages with a
// wrong mac1 are dropped before they are queued.
func (e *Engine) enqueue(m []byte, from conn.Endpoint) {
	kind := messageType(m)
	backupPeer := !IsStream(addrPort(from)) && (e.backupPeers.addressed(m) || e.answeredTrunk(m) != nil)
	if kind != typeInitiation && !backupPeer && e.awaitingPeer(m) == nil {
		e.count.badHandshake.Add(1)
		e.reportUnknownResponse(m, from)
		return
	}
	if kind != typeCookie && !backupPeer && !e.identities.addressed(m) {
		e.count.badMAC.Add(1)
		return
	}
	if kind == typeInitiation && !backupPeer {
		e.count.initiationsReceived.Add(1)
	}
	now := e.now()
	d := newHandshakeMessage(m, from)
	d.backupPeer = backupPeer
	queue, full := &e.handshakes.regular, &e.count.queueFull
	loaded := e.handshakes.underLoad(now)
	// the backup peer of a connected device may overtake a flood, but not the devices that wait to be served
	urgent := !backupPeer || loaded || e.channels.partnerAt(d.addr) != nil
	switch {
	case kind != typeInitiation || (urgent && e.hasPriority(d.addr, now)):
		queue = &e.handshakes.priority
	case loaded && !e.cookiesFor(d).CheckMAC2(m, d.addr, time.Now()):
		if [macSize]byte(m[len(m)-macSize:]) != [macSize]byte{} {
			e.count.badCookie.Add(1)
		}
		queue, full = &e.handshakes.needCookie, &e.count.cookiesHeld
	// a trunk's handshake must not be deferred
	case backupPeer && e.isTrunkAddr(d.addr) && e.knownSources.allow(d.addr, now):
		queue = &e.handshakes.priority
	case backupPeer:
		queue = &e.handshakes.backup
	}
	e.queueHandshake(queue, d, full)
}

// queueHandshake adds d to a queue, and counts a dropped message in full.
func (e *Engine) queueHandshake(queue *fairQueue, d *handshakeMessage, full *atomic.Uint64) {
	replaced, dropped := e.handshakes.put(queue, d, e.now())
	switch {
	case replaced:
		e.count.replaced.Add(1)
	case dropped:
		full.Add(1)
	}
}

// awaitingPeer returns the peer from which a response or cookie reply is expected, or nil.
func (e *Engine) awaitingPeer(m []byte) *peer {
	if messageType(m) == typeResponse {
		return e.pending.get(le.Uint32(m[8:]))
	}
	index := le.Uint32(m[4:])
	if p := e.pending.get(index); p != nil {
		return p
	}
	if kp := e.indices.get(index); kp != nil {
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

// put adds d to the given queue. It reports whether d replaced a waiting message, and whether a message, either d or
// another, was dropped.
func (q *handshakeQueue) put(queue *fairQueue, d *handshakeMessage, now time.Duration) (replaced, dropped bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	d.queued = now
	if q.defers(queue, now) { // the queue is long because it gets no turn, so neither a retry nor a drop shows a flood
		if !q.deferred {
			wake(q.wake) // take sets the timer
		}
		replaced = queue.replace(d)
		return replaced, !replaced && !queue.push(d)
	}
	unproven := queue == &q.regular || queue == &q.backup
	if waiting := queue.newest[d.sender()]; unproven && waiting != nil {
		if now-waiting.queued > maxWait && now >= q.loadedUntil { // an ordinary retry
			return queue.replace(d), false
		}
		q.suspect()
	}
	one := now < q.loadedUntil || (queue == &q.priority && messageType(d.message()) == typeInitiation)
	replaced = one && queue.replace(d)
	if queue == &q.needCookie || (replaced && unproven) {
		q.rejected++
	}
	if !replaced {
		dropped = !queue.push(d)
	}
	flood := q.regular.size+q.backupSize(now) >= loadThreshold && q.suspects >= floodSuspects
	if flood || (dropped && unproven) || q.rejected >= loadThreshold {
		q.loadedTime += now + loadLatch - max(now, q.loadedUntil)
		q.loadedUntil = now + loadLatch
		q.rejected = 0
	}
	if queue == &q.needCookie {
		wake(q.wakeCookies)
	} else {
		wake(q.wake)
	}
	return replaced, dropped
}

// suspect counts an initiation as possibly forged. Called with mu held.
func (q *handshakeQueue) suspect() { q.suspects = min(q.suspects+1, 2*floodSuspects) }

// authentic records that a dequeued initiation was authentic and not a replay.
func (q *handshakeQueue) authentic() {
	q.mu.Lock()
	defer q.mu.Unlock()
	// undo the increment in handshakeQueue.take, and subtract 1 more for being authentic
	q.suspects = max(q.suspects-2, 0)
	q.credit = min(q.credit+2, 2*minCredit)
}

// take returns the next message for a worker, or nil. expired counts the messages dropped after maxWait.
func (q *handshakeQueue) take(now time.Duration) (d *handshakeMessage, expired uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, queue := range q.nextTurn() {
		if q.defers(queue, now) {
			continue
		}
		for d = queue.pop(); d != nil && now-d.queued > maxWait; d = queue.pop() {
			expired++
			if queue == &q.regular && q.credit < minCredit {
				q.rejected++
			}
		}
		if d != nil {
			break
		}
	}
	if q.priority.size+q.regular.size == 0 {
		q.credit = 0
	}
	if q.priority.size+q.regular.size+q.steered.size+q.backupSize(now) == 0 {
		q.suspects = 0
		return d, expired
	}
	if d == nil { // only backup peers wait, for backupWindow
		q.resume.Reset(backupPace)
		return nil, expired
	}
	if messageType(d.message()) == typeInitiation && d.injected == nil {
		q.suspect()
		q.credit = max(q.credit-1, 0)
	}
	wake(q.wake)
	return d, expired
}

// defers reports whether a queue gets no turn. Called with mu held.
func (q *handshakeQueue) defers(queue *fairQueue, now time.Duration) bool {
	return queue == &q.backup && now >= q.loadedUntil && (q.deferred || q.paced-now >= backupWindow)
}

// backupSize returns the length of the backup queue, or 0 while DeferBackupPeers lets it grow. Called with mu held.
func (q *handshakeQueue) backupSize(now time.Duration) int {
	if q.deferred && now >= q.loadedUntil {
		return 0
	}
	return q.backup.size
}

// paceBackupPeers adds the cost of a response to a backup peer. A negative cost is a refund.
func (q *handshakeQueue) paceBackupPeers(cost, now time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.paced = min(max(q.paced, now)+cost, now+backupWindow+backupPace)
}

// nextTurn returns the queues in the order in which to poll them. Called with mu held.
func (q *handshakeQueue) nextTurn() [4]*fairQueue {
	q.turn = (q.turn + 1) % 17
	switch {
	case q.turn == 0:
		return [4]*fairQueue{&q.backup, &q.priority, &q.regular, &q.steered}
	case q.turn%8 == 0:
		return [4]*fairQueue{&q.regular, &q.steered, &q.priority, &q.backup}
	case q.turn%8 == 4:
		return [4]*fairQueue{&q.steered, &q.regular, &q.priority, &q.backup}
	case q.turn%2 == 1:
		return [4]*fairQueue{&q.priority, &q.steered, &q.regular, &q.backup}
	}
	return [4]*fairQueue{&q.priority, &q.regular, &q.steered, &q.backup}
}

// takeHandshake calls take and counts the expired messages.
func (e *Engine) takeHandshake() *handshakeMessage {
	d, expired := e.handshakes.take(e.now())
	e.count.queueFull.Add(expired)
	return d
}

// Waiting returns the number of queued initiations from unknown addresses, most of which will become sessions. It
// returns 0 during a flood.
func (e *Engine) Waiting() int {
	q := e.handshakes
	now := e.now()
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.flooded(now) {
		return 0
	}
	return q.regular.size
}

// flooded reports whether most of the queued initiations are probably forged. Called with mu held.
func (q *handshakeQueue) flooded(now time.Duration) bool {
	return q.suspects >= floodSuspects || now < q.loadedUntil
}

// HasBacklog reports whether devices connect faster than this gateway handles their initiations. A flood is no backlog.
func (e *Engine) HasBacklog() bool {
	q := e.handshakes
	now := e.now()
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.hasBacklog(now)
}

// hasBacklog implements Engine.HasBacklog. Anyone can fill the queue, so most recent initiations must also have been
// authentic. One device cannot achieve that, because its initiations count as authentic only at a limited rate. Called
// with mu held.
func (q *handshakeQueue) hasBacklog(now time.Duration) bool {
	waiting := len(q.steered.newest) // senders that another gateway has authenticated
	if q.credit >= minCredit {
		waiting += q.priority.size + q.regular.size
	}
	return waiting >= backlogThreshold && !q.flooded(now)
}

// DeferBackupPeers sets whether the initiations of backup peers stay queued, so that all time goes to the devices that
// are not served yet. A deferred initiation may expire; the device repeats it after 5 s. Nothing is deferred during a
// flood. The caller must limit the duration.
func (e *Engine) DeferBackupPeers(deferred bool) {
	q := e.handshakes
	q.mu.Lock()
	defer q.mu.Unlock()
	q.deferred = deferred
	wake(q.wake)
}

// BackupPeerWaits reports whether a recent initiation of a backup peer from addr is queued. The initiation is not
// authenticated yet.
func (e *Engine) BackupPeerWaits(addr netip.AddrPort) bool {
	q := e.handshakes
	now := e.now()
	q.mu.Lock()
	defer q.mu.Unlock()
	d := q.backup.newest[sender{addr, typeInitiation, true}]
	return d != nil && now-d.queued < RekeyTimeout
}

// takeNeedCookie returns the next initiation to answer with a cookie, or nil.
func (q *handshakeQueue) takeNeedCookie() *handshakeMessage {
	q.mu.Lock()
	defer q.mu.Unlock()
	d := q.needCookie.pop()
	if q.needCookie.size > 0 {
		wake(q.wakeCookies)
	}
	return d
}

// wake signals a channel of capacity 1 without blocking.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// timeLoaded is how long the engine was under load in total.
func (q *handshakeQueue) timeLoaded(now time.Duration) time.Duration {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.loadedTime - max(q.loadedUntil-now, 0)
}

// fairQueue is a bounded queue of handshake messages that serves sources round-robin. A source is an IPv4 address or an
// IPv6 /64. When the queue is full, it drops the oldest message of the source with the most messages. It is not safe
// for concurrent use.
//
//	sources  203.0.113.7   │ 1 2 3 4 5 │ ◄─ loses 1 when there is no room
//	         2001:db8::/64 │ 1 │
//	         198.51.100.9  │ 1 2 │     turns: one message each, round and round
type fairQueue struct {
	limit   int // maximum number of messages; set once
	size    int
	grown   bool                         // the maps are large: replace them once empty, since maps never shrink
	sources map[netip.Addr]*source       // sources with waiting messages
	longest priorityQueue[*source]       // the same sources, longest queue first
	turns   []*source                    // the same sources, in round-robin order
	newest  map[sender]*handshakeMessage // latest waiting message of each sender
}

// sender identifies the messages of one type from one address and port.
type sender struct {
	addr       netip.AddrPort
	kind       uint32
	backupPeer bool // a device initiates to the cluster key and the gateway key at once
}

type source struct {
	addr    netip.Addr
	waiting []*handshakeMessage // oldest first
	index   int                 // position in the heap fairQueue.longest
}

// The methods before and position implement the interface ordered, for the heap fairQueue.longest.
func (s *source) before(other *source) bool { return len(s.waiting) > len(other.waiting) }
func (s *source) position() *int            { return &s.index }

func newFairQueue(limit int) fairQueue {
	return fairQueue{limit: limit, sources: make(map[netip.Addr]*source), newest: make(map[sender]*handshakeMessage)}
}

// sourceOf returns the source of an address: the address itself for IPv4, its /64 for IPv6.
func sourceOf(a netip.Addr) netip.Addr {
	if a.Is4() {
		return a
	}
	p, err := a.Prefix(64)
	if err != nil { // not an address
		return netip.Addr{}
	}
	return p.Addr()
}

// push adds a message and reports whether there was room. If not, it drops this or another message.
func (q *fairQueue) push(d *handshakeMessage) bool {
	addr := sourceOf(d.addr.Addr())
	s := q.sources[addr]
	full := q.size >= q.limit
	if full && s == nil && len(q.longest[0].waiting) == 1 {
		return false // no source has two messages
	}
	if s == nil {
		s = &source{addr: addr}
		q.sources[addr] = s
		q.longest.push(s)
		q.turns = append(q.turns, s)
	}
	s.waiting = append(s.waiting, d)
	q.longest.fix(s)
	q.newest[d.sender()] = d
	q.size++
	q.grown = q.grown || q.size > 256
	if full {
		q.shift(q.longest[0]) // that source has at least two messages
	}
	return !full
}

// replace overwrites the sender's waiting message with d, and reports whether there was one.
func (q *fairQueue) replace(d *handshakeMessage) bool {
	waiting := q.newest[d.sender()]
	if waiting != nil {
		*waiting = *d
	}
	return waiting != nil
}

// pop returns the next message, or nil if the queue is empty.
func (q *fairQueue) pop() *handshakeMessage {
	if len(q.turns) == 0 {
		return nil
	}
	s := q.turns[0]
	q.turns[0] = nil
	q.turns = q.turns[1:]
	d := q.shift(s)
	if len(s.waiting) > 0 {
		q.turns = append(q.turns, s)
	} else {
		q.longest.remove(s)
		delete(q.sources, s.addr)
	}
	if q.size == 0 && q.grown {
		*q = newFairQueue(q.limit)
	}
	return d
}

// shift removes the oldest message of a source.
func (q *fairQueue) shift(s *source) *handshakeMessage {
	d := s.waiting[0]
	s.waiting[0] = nil
	s.waiting = s.waiting[1:]
	q.longest.fix(s)
	if q.newest[d.sender()] == d {
		delete(q.newest, d.sender())
	}
	q.size--
	return d
}

// Initiations from a known address have priority, but at a limited rate, because the address may be forged. A real
// device sends one every 5 s. Excess initiations are treated like those from unknown addresses.
const (
	priorityRate  = 5 // per second and address
	priorityBurst = 5
	prioritySlots = 4096 // token buckets, which addresses share by hash
)

// knownSources is the set of addresses of devices with a session, stored as keyed hashes. If two devices share an
// address, the address is removed when the first of them leaves. The only consequence is that the other device loses
// its priority.
type knownSources struct {
	seed maphash.Seed // set once

	mu          sync.RWMutex // guards the fields below
	hashes      keyed.Map[uint64, struct{}]
	initiations [prioritySlots]tokenBucket
}

func newKnownSources() *knownSources {
	return &knownSources{seed: maphash.MakeSeed()}
}

func (s *knownSources) has(addr netip.AddrPort) bool {
	h := maphash.Comparable(s.seed, addr)
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, ok := s.hashes.Lookup(h)
	return ok
}

// hasPriority reports whether an initiation from addr goes into the priority queue. Devices that this gateway proxies
// and other gateways also count as known sources.
func (e *Engine) hasPriority(addr netip.AddrPort, now time.Duration) bool {
	s := e.knownSources
	if !s.has(addr) && e.channels.uplinksOf(addr).inUse == nil && e.channels.partnerAt(addr) == nil {
		return false
	}
	return s.allow(addr, now)
}

// allow reports whether addr is within its rate of initiations with priority, and counts one initiation.
func (s *knownSources) allow(addr netip.AddrPort, now time.Duration) bool {
	slot := maphash.Comparable(s.seed, addr) % prioritySlots
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.initiations[slot].take(priorityRate, priorityBurst, now)
}

// move replaces a device's old address with its new address. Either endpoint may be nil.
func (s *knownSources) move(from, to *endpoint) {
	if from != nil && to != nil && from.addr == to.addr {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if from != nil {
		s.hashes.Delete(maphash.Comparable(s.seed, from.addr))
	}
	if to != nil {
		s.hashes.Put(maphash.Comparable(s.seed, to.addr), struct{}{})
	}
}

// setEndpoint sets a device's confirmed address and updates knownSources. Code that replaces the endpoint without
// changing its address may write p.endpoint directly. Called with p.mu held.
func (e *Engine) setEndpoint(p *peer, at *endpoint) {
	old := p.endpoint.Swap(at)
	e.knownSources.move(old, at)
	if old != nil && at != nil && old.route().Proxy != at.route().Proxy {
		p.quality.ignored = moveSettles
	}
}
