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

// A device whose configured gateway is dead still reaches its backup gateways. One of them then initiates a handshake with it.
// It must be exactly one, because a client keeps only one handshake in progress. Gateways see different loads, so an arbiter
// chooses: the device's owner if it is alive, otherwise the highest-ranked gateway with a NAT mapping.

// kindDial asks the receiver to initiate a handshake with a device. It carries the device's key.
const kindDial mesh.Message[[]byte] = "call-device"

const (
	presenceWait = 300 * time.Millisecond // for reports of the device's regular handshake and other NAT mappings
	answeredWait = 2 * time.Second        // for that handshake to complete, if a gateway has responded
	lastPathWait = dialRetry              // for the mapping to its last gateway, whose first handshake may fail
	presenceTTL  = 10 * time.Second       // how long a presence waits until this gateway may act
	sameBoot     = 500 * time.Millisecond // all peers of a device initiate within this time
	maxPresences = 1 << 16
)

// presence is a message from a backup peer which shows that a device is online and may be unserved.
type presence struct {
	at time.Time
	// boot is when the backup peer restarted, in which case the device may have lost all its keys. It is in Unix milliseconds by
	// the device's clock, and 0 for a keepalive or rekey.
	boot int64
	// moved means that the device has changed networks, so its endpoint may no longer work. See hasMoved.
	moved bool
}

// presenceQueue holds the presences that await a decision.
type presenceQueue struct {
	wakeup chan struct{} // capacity 1

	mu      sync.Mutex // guards the field below
	waiting map[cluster.Key]presence
}

// put queues a presence. Several from the same boot count as one.
func (q *presenceQueue) put(k cluster.Key, n presence) {
	q.mu.Lock()
	defer q.mu.Unlock()
	old, waits := q.waiting[k]
	if waits && (n.boot == 0 || old.boot != 0 && n.at.Sub(old.at) < presenceWait) || len(q.waiting) >= maxPresences {
		return
	}
	if q.waiting == nil {
		q.waiting = map[cluster.Key]presence{}
	}
	q.waiting[k] = n
	loop.Wake(q.wakeup)
}

// takeDue removes and returns the presences that have waited for presenceWait.
func (q *presenceQueue) takeDue(now time.Time) map[cluster.Key]presence {
	q.mu.Lock()
	defer q.mu.Unlock()
	due := map[cluster.Key]presence{}
	for k, n := range q.waiting {
		if now.Sub(n.at) >= presenceWait {
			due[k] = n
			delete(q.waiting, k)
		}
	}
	if len(q.waiting) > 0 {
		loop.Wake(q.wakeup)
	} else {
		q.waiting = nil // a map never shrinks, so free it
	}
	return due
}

// presenceFacts is what the arbiter knows about a device for which it has a presence.
type presenceFacts struct {
	age        time.Duration // of the presence
	booted     bool
	served     bool // served here, with keys that the device still has
	fixed      bool // its client does not roam, and its entry gateway is alive
	answered   bool // a gateway has responded to the regular initiation of this boot
	held       bool // this gateway may not take over its owner's devices now
	inMinority bool // the majority side of a partition may be serving it

	awaitsLast bool // it should return to its last gateway, but has no NAT mapping for it yet
}

// decide returns whether to initiate a handshake now, or else whether to requeue the presence.
func (f presenceFacts) decide() (dial, again bool) {
	switch {
	case f.served, f.fixed, f.inMinority && !f.booted, f.age > presenceTTL:
		return false, false
	case f.held, f.answered && f.age < answeredWait, f.awaitsLast && f.age < lastPathWait:
		return false, true
	}
	return true, false
}

// presenceLoop arranges handshakes with unserved devices that have contacted a backup gateway.
func (m *Manager) presenceLoop(ctx context.Context) error {
	for loop.Wait(ctx, m.presences.wakeup, nil) {
		if loop.Sleep(ctx, failoverInterval) != nil {
			return nil
		}
		p := m.assess()
		for k, n := range m.presences.takeDue(time.Now()) {
			row := m.rowOf(k)
			if m.arbiter(row) != m.self {
				continue
			}
			if dial, again := m.factsOf(n, row, p).decide(); dial {
				m.arrangeDial(row)
			} else if again {
				m.presences.put(k, n)
			}
		}
	}
	return nil
}

// arbiter returns the gateway that decides which gateway initiates a handshake with the row's device, or zero if there is none.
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

func (m *Manager) factsOf(n presence, row placement.Session, p partition) presenceFacts {
	f := presenceFacts{
		age: time.Since(n.at), booted: n.boot != 0, inMinority: p.inMinority,
		fixed: row.Roaming == placement.Fixed && m.lives(row.Owner) && m.lives(m.entryOf(row)),
		held:  p.holdsBack(row.Owner) || m.Has(Starting) || m.cfg.Silenced(), awaitsLast: m.awaitsLastPath(row),
	}
	if f.booted {
		f.held = p.holdsBackRequester(row.Owner) || m.Has(Starting) || m.cfg.Silenced()
	}
	if p.state == rejoining && row.Owner == m.self { // it may be about to learn that others have taken over
		f.held = true
	}
	if f.booted { // both timestamps are of the device's clock
		received, _ := m.table.Timestamps(row.Device)
		f.answered = vpn.TimeOf(received.Timestamp).After(time.UnixMilli(n.boot).Add(-sameBoot))
	}
	doubt := f.booted
	if n.moved {
		to, usable := m.backupRoute(row.Device)
		doubt = usable && to.Addr.Addr() != row.Endpoint.Addr() && !m.steering.underWay(row.Device, m.now())
	}
	f.served = row.Owner == m.self && !row.Claimed &&
		(!doubt || m.engine.HeardWithin(row.Device, f.age) || f.answered && m.engine.KeyedWithin(row.Device, f.age+sameBoot))
	return f
}

// awaitsLastPath reports whether a device should return to its last gateway but has no NAT mapping for it yet. A waking client
// opens its mappings one by one.
func (m *Manager) awaitsLastPath(row placement.Session) bool {
	last := m.lastGateway(row.Device, m.now())
	if last.IsZero() || !m.fileNames(row.Device, last) {
		return false
	}
	open := m.OpenPaths(row.Device)
	criteria, loads := m.initiatorChoice(row, append(open, last))
	return !slices.Contains(open, last) && criteria.PrefersLast(loads)
}

// initiatorChoice returns the placement criteria of a device and the loads of the given gateways.
func (m *Manager) initiatorChoice(row placement.Session, gateways []cluster.GatewayID) (placement.Criteria, []placement.Load) {
	now, own := m.now(), m.ownLoad()
	own.Pending = m.steering.answering(now)
	criteria := m.policies.criteria(row.Device, m.homeOf(row), func(cluster.GatewayID) bool { return true })
	criteria.Last = m.lastGateway(row.Device, now)
	return criteria, slices.DeleteFunc(append(m.peers.peerLoads(now), own), func(l placement.Load) bool { return !slices.Contains(gateways, l.Node) })
}

// arrangeDial makes a gateway with a NAT mapping initiate a handshake with the device: its owner if possible, otherwise the
// gateway that the policy chooses.
func (m *Manager) arrangeDial(row placement.Session) {
	open := m.OpenPaths(row.Device)
	if row.Owner == m.self && slices.Contains(open, m.self) && !m.ownLoad().Draining {
		m.dial(row.Device, m.self)
	} else if initiator, ok := m.steering.initiator(m.initiatorChoice(row, open)); ok {
		m.requestDial(initiator, row.Device)
	}
}

// requestDial asks a gateway, possibly this one, to initiate a handshake with a device.
func (m *Manager) requestDial(initiator cluster.GatewayID, k cluster.Key) {
	if initiator == m.self {
		m.dial(k, m.self)
	} else if kindDial.Send(m.mesh, mesh.GatewayID(initiator), k[:]) == nil { // on failure, the backup peer's next message triggers a retry
		m.peers.countSteered(initiator, m.now())
	}
}

// searchPause is the minimum time between two gateways' handshakes in a search. A client keeps only one handshake in progress.
const searchPause = 500 * time.Millisecond

// search is the owner's progress in reconnecting a device whose proxy is dead. Each gateway with a NAT mapping initiates a
// handshake in turn, regardless of the device's Roaming state, because both may be out of date.
type search struct {
	initiated []cluster.GatewayID
	next      time.Time
}

// awaitsTransfer reports whether the row's device is about to be transferred away from its proxy. A new handshake would prevent
// that.
func (m *Manager) awaitsTransfer(own placement.Session) bool {
	m.mu.Lock()
	kept := m.mustKeep(own.Device)
	m.mu.Unlock()
	return !kept && !own.Released && m.mustLeaveProxy(own)
}

// dialNextPath takes the next step of a search. This gateway's own NAT mapping is tried first.
func (m *Manager) dialNextPath(own placement.Session) {
	if p := m.assess(); p.holdsBack(own.Proxy) || m.isBalanced(own) { // an unreachable proxy may be serving the device by now
		return
	}
	open := placement.Prefer(m.OpenPaths(own.Device), func(n cluster.GatewayID) bool { return n == m.self })
	m.mu.Lock()
	s, is := m.searches[own.Device], m.ownershipOf(own.Device)
	i := slices.IndexFunc(open, func(n cluster.GatewayID) bool { return !slices.Contains(s.initiated, n) })
	due := i >= 0 && (is == active || is == initiating) && !time.Now().Before(s.next)
	if due {
		m.searches[own.Device] = search{append(s.initiated, open[i]), time.Now().Add(searchPause)}
	}
	m.mu.Unlock()
	if due {
		m.requestDial(open[i], own.Device)
	}
}

func (m *Manager) onDial(from mesh.GatewayID, key []byte) error {
	if len(key) != len(cluster.Key{}) {
		return errors.New("not a device")
	}
	m.dial(cluster.Key(key), cluster.GatewayID(from))
	return nil
}

// dial initiates a handshake through this gateway's NAT mapping for a device, on behalf of an arbiter. The device is not claimed
// until it responds.
func (m *Manager) dial(k cluster.Key, arbiter cluster.GatewayID) {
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
	m.engine.InitiateNow(k, m.directTo(m.rowOf(k), at))
}
