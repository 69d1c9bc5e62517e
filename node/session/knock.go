package session

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// A device whose configured gateway is dead still reaches its spare peers. Then one gateway calls it, that is, starts a
// handshake. It must be only one, for a client keeps one handshake. Gateways see the loads differently, so an arbiter
// chooses: the device's owner if it lives, otherwise the first in rank with an open path.

// kindCall carries the key of a device that the receiver is to call.
const kindCall mesh.Message[[]byte] = "call-device"

const (
	knockWait    = 300 * time.Millisecond // for news of the device's ordinary handshake, and of its other paths
	answeredWait = 2 * time.Second        // for the end of that handshake, if a gateway has answered it
	lastPathWait = callRetry              // for the path to its last gateway, if the first handshake of that path fails
	knockLife    = 10 * time.Second       // for which a knock waits until this gateway may act
	sameBoot     = 500 * time.Millisecond // all peers of a device initiate within this time
	maxKnocks    = 1 << 16
)

// knock is a sign that a device is there and may not be served.
type knock struct {
	at time.Time
	// boot is when a spare peer has started afresh, so that the device may have lost all its keys: by the device's clock,
	// in milliseconds since 1970. 0: the knock was a keepalive or a rekey.
	boot int64
	// moved means that the device has changed networks, where its endpoint may not work. See hasMoved.
	moved bool
}

// knockQueue holds the knocks that are not decided yet.
type knockQueue struct {
	wakeup chan struct{} // capacity 1

	mu      sync.Mutex // guards the field below
	waiting map[cluster.Key]knock
}

// put adds a knock. Those of one boot count as one.
func (q *knockQueue) put(k cluster.Key, n knock) {
	q.mu.Lock()
	defer q.mu.Unlock()
	old, waits := q.waiting[k]
	if waits && (n.boot == 0 || old.boot != 0 && n.at.Sub(old.at) < knockWait) || len(q.waiting) >= maxKnocks {
		return
	}
	if q.waiting == nil {
		q.waiting = map[cluster.Key]knock{}
	}
	q.waiting[k] = n
	loop.Wake(q.wakeup)
}

// takeDue removes and returns the knocks that have waited for knockWait.
func (q *knockQueue) takeDue(now time.Time) map[cluster.Key]knock {
	q.mu.Lock()
	defer q.mu.Unlock()
	due := map[cluster.Key]knock{}
	for k, n := range q.waiting {
		if now.Sub(n.at) >= knockWait {
			due[k] = n
			delete(q.waiting, k)
		}
	}
	if len(q.waiting) > 0 {
		loop.Wake(q.wakeup)
	} else {
		q.waiting = nil // a map keeps the room that a crowd took
	}
	return due
}

// knockFacts is what the arbiter knows about a device that has knocked.
type knockFacts struct {
	age      time.Duration // of the knock
	booted   bool
	served   bool // here, under keys that the device still has
	fixed    bool // its client follows nobody, and the gateway that it sends to lives
	answered bool // a gateway has answered the initiation that it sent to the cluster when it booted
	held     bool // this gateway may not take devices of its owner now
	yields   bool // it may be with the other side of a split, which has the better right

	awaitsLast bool // it should return to its last gateway, to which it has not opened its path yet
}

// decide returns whether the device is called now, or the knock is to be looked at again.
func (f knockFacts) decide() (call, again bool) {
	switch {
	case f.served, f.fixed, f.yields && !f.booted, f.age > knockLife:
		return false, false
	case f.held, f.answered && f.age < answeredWait, f.awaitsLast && f.age < lastPathWait:
		return false, true
	}
	return true, false
}

// knockLoop has devices called that knocked and are not served.
func (m *Manager) knockLoop(ctx context.Context) error {
	for loop.Wait(ctx, m.knocks.wakeup, nil) {
		if loop.Sleep(ctx, failoverInterval) != nil {
			return nil
		}
		p := m.assess()
		for k, n := range m.knocks.takeDue(time.Now()) {
			row := m.rowOf(k)
			if m.arbiter(row) != m.self {
				continue
			}
			if call, again := m.factsOf(n, row, p).decide(); call {
				m.haveCalled(row)
			} else if again {
				m.knocks.put(k, n)
			}
		}
	}
	return nil
}

// arbiter returns the gateway that decides on a device's knocks; zero: none.
func (m *Manager) arbiter(row placement.Session) cluster.GatewayID {
	if m.lives(row.Owner) {
		return row.Owner
	}
	var open []placement.Candidate
	for _, n := range m.OpenPaths(row.Device) {
		open = append(open, placement.Candidate{Node: n, Capacity: 1})
	}
	if ranked := placement.Successors(row.Device, row.Owner, open); len(ranked) > 0 {
		return ranked[0]
	}
	return cluster.GatewayID{}
}

func (m *Manager) factsOf(n knock, row placement.Session, p partition) knockFacts {
	f := knockFacts{
		age: time.Since(n.at), booted: n.boot != 0, yields: p.yields,
		fixed: row.Roaming == placement.Fixed && m.lives(row.Owner) && m.lives(m.frontOf(row)),
		held:  p.holdsBack(row.Owner) || m.Has(Starting) || m.cfg.Silenced(), awaitsLast: m.awaitsLastPath(row),
	}
	if f.booted {
		f.held = p.holdsBackCaller(row.Owner) || m.Has(Starting) || m.cfg.Silenced()
	}
	if p.reach == rejoining && row.Owner == m.self { // it may be about to learn that others have taken over
		f.held = true
	}
	if f.booted { // both timestamps are of the device's clock
		received, _ := m.table.Timestamps(row.Device)
		f.answered = vpn.TimeOf(received.Timestamp).After(time.UnixMilli(n.boot).Add(-sameBoot))
	}
	doubt := f.booted
	if n.moved {
		to, usable := m.pinholeRoute(row.Device)
		doubt = usable && to.Addr.Addr() != row.Endpoint.Addr() && !m.steering.underWay(row.Device, m.now())
	}
	f.served = row.Owner == m.self && !row.Claimed &&
		(!doubt || m.engine.HeardWithin(row.Device, f.age) || f.answered && m.engine.KeyedWithin(row.Device, f.age+sameBoot))
	return f
}

// awaitsLastPath reports whether a device would return to its last gateway, but has no path to that gateway yet. A waking client
// opens its paths one by one.
func (m *Manager) awaitsLastPath(row placement.Session) bool {
	last := m.lastGateway(row.Device, m.now())
	if last.IsZero() || !m.fileNames(row.Device, last) {
		return false
	}
	open := m.OpenPaths(row.Device)
	wish, loads := m.callerChoice(row, append(open, last))
	return !slices.Contains(open, last) && wish.PrefersLast(loads)
}

// callerChoice returns the wish of a device and the loads of the gateways that could call the device.
func (m *Manager) callerChoice(row placement.Session, gateways []cluster.GatewayID) (placement.Wish, []placement.Load) {
	now, own := m.now(), m.ownLoad()
	own.Pending = m.steering.answering(now)
	wish := m.policies.wish(row.Device, m.homeOf(row), func(cluster.GatewayID) bool { return true })
	wish.Last = m.lastGateway(row.Device, now)
	return wish, slices.DeleteFunc(append(m.peers.peerLoads(now), own), func(l placement.Load) bool { return !slices.Contains(gateways, l.Node) })
}

// haveCalled has a device called by a gateway with an open path: by its owner, or else as the policy says.
func (m *Manager) haveCalled(row placement.Session) {
	open := m.OpenPaths(row.Device)
	if row.Owner == m.self && slices.Contains(open, m.self) && !m.ownLoad().Draining {
		m.call(row.Device, m.self)
	} else if caller, ok := m.steering.caller(m.callerChoice(row, open)); ok {
		m.askToCall(caller, row.Device)
	}
}

// askToCall has a gateway call a device.
func (m *Manager) askToCall(caller cluster.GatewayID, k cluster.Key) {
	if caller == m.self {
		m.call(k, m.self)
	} else if kindCall.Send(m.mesh, mesh.GatewayID(caller), k[:]) == nil { // if not, the device knocks again
		m.peers.countSteered(caller, m.now())
	}
}

// searchPause is the least time between the calls of two gateways in a search. A client keeps only one handshake.
const searchPause = 500 * time.Millisecond

// search is how far the owner has come with a device whose proxy is dead. Each gateway with an open path calls the device in turn,
// whatever is known of its client: a path may be out of date, and so may that knowledge.
type search struct {
	called []cluster.GatewayID
	next   time.Time
}

// awaitsTransfer reports whether the device of a row is about to be transferred away from its proxy, which a call would prevent.
func (m *Manager) awaitsTransfer(own placement.Session) bool {
	m.mu.Lock()
	kept := m.mustKeep(own.Device)
	m.mu.Unlock()
	return !kept && !own.Released && m.mustLeaveProxy(own)
}

// callAtNextPath takes the next step of a search, beginning with this gateway's path.
func (m *Manager) callAtNextPath(own placement.Session) {
	if p := m.assess(); p.holdsBack(own.Proxy) || m.isBalanced(own) { // a lost proxy may serve the device itself by now
		return
	}
	open := placement.Prefer(m.OpenPaths(own.Device), func(n cluster.GatewayID) bool { return n == m.self })
	m.mu.Lock()
	s, is := m.searches[own.Device], m.ownershipOf(own.Device)
	i := slices.IndexFunc(open, func(n cluster.GatewayID) bool { return !slices.Contains(s.called, n) })
	due := i >= 0 && (is == active || is == initiating) && !time.Now().Before(s.next)
	if due {
		m.searches[own.Device] = search{append(s.called, open[i]), time.Now().Add(searchPause)}
	}
	m.mu.Unlock()
	if due {
		m.askToCall(open[i], own.Device)
	}
}

func (m *Manager) onCall(from mesh.GatewayID, key []byte) error {
	if len(key) != len(cluster.Key{}) {
		return errors.New("not a device")
	}
	m.call(cluster.Key(key), cluster.GatewayID(from))
	return nil
}

// call starts a handshake at a device's pinhole, on behalf of an arbiter. It claims nothing before that succeeds.
func (m *Manager) call(k cluster.Key, arbiter cluster.GatewayID) {
	at, open := m.paths.address(k, m.self)
	if !open || !m.Ready() || m.Has(Stopping) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ownershipOf(k) != active {
		m.ownership[k] = initiating
		m.steering.acceptSteered(k, arbiter, m.now())
	}
	m.engine.Call(k, m.directTo(m.rowOf(k), at))
}
