package session

import (
	"bytes"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// ownership is this gateway's relation to a device. It is a state machine without clock or I/O: rows of the session
// table and events of the engine go in, the action to take comes out. The package documentation draws it.
//
// A takeover begins with a claim, because stock clients do not answer the message that announces it. A claim permits the
// claimant to send. The previous owner pauses, but goes on receiving until the claimant has heard the device and
// confirms. If the claim fails, because the claimant dies or does not reach the device, the claimant's counters may
// already have passed the previous owner's. So the previous owner needs new keys to send again.
type ownership uint8

const (
	none        ownership = iota // no keys, or they are about to be dropped
	initiating                   // a handshake was started, nothing is confirmed
	active                       // claimed or confirmed by this gateway: sends and receives
	passive                      // claimed by another gateway: only receives
	transferred                  // given to a successor: receives, and forwards to it what it would send
)

// action is what a transition asks of the engine and the session table.
type action uint8

const (
	noAction            action = iota
	pause                      // stop sending
	drop                       // delete the session
	rehandshake                // claim the device and start a handshake, whose keys replace all others; while stopping: as resume
	resume                     // claim the device and send under its present keys, which the next successor then gets
	askSuccessorToRetry        // have the successor send another keepalive
)

// successorGrace is how long a successor may try to reach a device that still sends to this gateway.
const successorGrace = time.Second

// afterRow returns the ownership and the action that follow when row is the greatest in the table for a device. known is
// false if the table has none.
func (o ownership) afterRow(self cluster.GatewayID, row placement.Session, known bool) (ownership, action) {
	foreign := known && row.Owner != self && !row.Released
	switch {
	case o == none || !foreign && (o == active || o == initiating):
		return o, noAction
	case !foreign: // passive or transferred, and the other gateway has released the device or is forgotten
		return active, rehandshake
	case !row.Claimed || o == initiating:
		return none, drop
	case o == active:
		return passive, pause
	}
	return o, noAction
}

// afterHeard returns what follows when a device still sends to this gateway although another one claimed it, or got it
// the given time ago. Behind a filtering NAT only the previous gateway may reach the device, so it takes the device
// back, unless it lets go: because it is stopping, or stays as the proxy.
func (o ownership) afterHeard(since time.Duration, letsGo bool) (ownership, action) {
	switch {
	case o == transferred && (letsGo || since < successorGrace):
		return transferred, askSuccessorToRetry
	case o == transferred, o == passive && !letsGo:
		return active, rehandshake
	}
	return o, noAction
}

// confirmedBy reports whether a message under new or imported keys makes this gateway the owner. Under imported keys it
// does not if another gateway has claimed the device since: the message may have been in flight, and the claimant's
// counters may be above ours. If the device stays here, afterHeard notices.
func (o ownership) confirmedBy(imported bool) bool {
	return !imported || o != passive && o != transferred
}

// OnEvent is the engine's callback for changes of its sessions: it writes them to the session table.
func (m *Manager) OnEvent(e vpn.Event) {
	if e.Kind == vpn.Answered {
		m.answerAtPinhole(e.Device, e.Endpoint)
	}
	defer loop.Wake(m.rowWritten)
	m.mu.Lock()
	defer m.mu.Unlock()
	owner, owned := m.table.Owner(e.Device)
	own, _ := m.table.Own(e.Device)
	row, write := rowAfter(m.self, own, owner, owned, e)
	row.Owner = m.self
	m.endpoints.onEvent(e)
	m.callees.onEvent(e, owner.Endpoint)
	switch {
	case e.Kind == vpn.HeardWhilePaused:
		m.onStillHeard(e.Device)
	case !write || e.Kind == vpn.Confirmed && !m.ownershipOf(e.Device).confirmedBy(e.Imported):
	case e.Kind == vpn.Confirmed:
		row.Roaming = m.learnRoute(e)
		m.onConfirmed(row, e, owned && owner.Owner != m.self)
	case e.Kind == vpn.Roamed:
		row.Roaming = m.learnRoute(e)
		m.table.Put(row)
		m.copies.review(e.Device)
	default:
		m.table.Put(row)
	}
	if write && (e.Kind == vpn.Confirmed || e.Kind == vpn.Roamed) {
		m.closeLeftPath(row)
	}
	if e.Kind == vpn.Answered {
		m.prolongClaim(e.Device)
	}
	if e.Kind == vpn.Initiating {
		m.startClaimTimer(e.Device)
		m.noteCall(e)
	}
	if e.Kind == vpn.Ended {
		m.onSessionEnded(e, owned && owner.Owner == m.self)
	}
}

// onConfirmed writes the row of a device that has confirmed its keys here. takenOver means that another gateway owned it.
// m.mu is held.
func (m *Manager) onConfirmed(row placement.Session, e vpn.Event, takenOver bool) {
	m.steering.confirmed(e.Device)
	if takenOver {
		m.failover.retryKeepalives(time.Now(), e.Device)
	}
	m.table.Confirm(row, m.store.Stamp())
	m.watchTurns(row)
	if m.cfg.EventsWanted() {
		m.cfg.Publish(api.Event{Kind: api.EventConnected, GatewayID: m.self.String(), DeviceID: cluster.KeyString(e.Device)})
	}
	delete(m.ownership, e.Device) // active, by its row
	delete(m.claims, e.Device)
	m.moves.confirmed(e.Device)
	m.forwarder.stop(e.Device)
	if m.Has(evacuating) {
		loop.Wake(m.drainWakeup)
	}
	if !m.resting() { // the first successor gets all sessions anyway
		m.copies.scheduleCopy(e.Device)
	}
	m.checkPreferred(e.Device)
}

// onSessionEnded cleans up after the engine ended a session. owned reports whether the table still names this gateway as
// the owner. If it does although the session was dropped, two gateways confirmed the device at the same moment and both
// dropped it: start a new handshake, or nobody serves it. m.mu is held.
func (m *Manager) onSessionEnded(e vpn.Event, owned bool) {
	delete(m.ownership, e.Device)
	delete(m.keepUntil, e.Device)
	delete(m.invited, e.Device)
	delete(m.missed, e.Device)
	delete(m.searches, e.Device)
	delete(m.retrials, e.Device)
	delete(m.claims, e.Device)
	m.forwarder.stop(e.Device)
	m.copies.forget(e.Device)
	m.portChanges.forget(e.Device)
	m.moves.failed(e.Device)
	if !owned || !e.Dropped || !e.Endpoint.IsValid() {
		return
	}
	if d, err := m.store.Device(e.Device); err == nil && m.allowed(d) {
		m.transition(e.Device, active, rehandshake)
	}
}

// rowAfter returns the row to write for a device after an event, and whether to write one. own is the row that this
// gateway wrote last, owner the row of the device's owner if owned. Where this gateway is not the owner, the row is
// written as released: it keeps the timestamps of the device, which reveal replays.
func rowAfter(self cluster.GatewayID, own, owner placement.Session, owned bool, e vpn.Event) (row placement.Session, write bool) {
	ours := owned && owner.Owner == self
	live := own.Device == e.Device && !own.Released // this gateway has keys, even if another one claimed the device
	row = own
	row.Device = e.Device
	row.MergeReceived(cluster.Received{Reset: e.ClockReset, Timestamp: e.Received})
	row.Sent = later(row.Sent, e.Sent)
	switch e.Kind {
	case vpn.Confirmed:
		row.Released, row.Endpoint, row.Handshake = false, e.Endpoint, e.At
		row.Proxy, row.Local = e.Proxy, e.Local
		if e.Index != row.Index {
			row.Index, row.Previous = e.Index, row.Index
		}
		if !ours {
			row.Since = e.At
		}
	case vpn.Roamed:
		if !ours {
			return row, false
		}
		row.Endpoint, row.Proxy, row.Local = e.Endpoint, e.Proxy, e.Local
	case vpn.Ended:
		row.Released = true
	case vpn.HeardWhilePaused:
		return row, false
	default: // Answered, Initiating: timestamps only
		row.Released = !ours && !live
	}
	if row.Handshake.IsZero() {
		row.Handshake = e.At
	}
	return row, true
}

func later(a, b vpn.Timestamp) vpn.Timestamp {
	if bytes.Compare(a[:], b[:]) < 0 {
		return b
	}
	return a
}

// onRemoteRow follows a row that another gateway wrote.
func (m *Manager) onRemoteRow(row placement.Session) {
	if !row.Released && !row.Claimed {
		m.watchTurns(row)
		m.closeLeftPath(row)
	}
	if row.Proxy == m.self {
		m.engine.ReviewChannels(m.channelInUse, row.Device)
	}
	m.mu.Lock()
	m.applyTableRow(row.Device)
	m.mu.Unlock()
	if row.Owner != m.self && !row.Released && m.peers.isDown(row.Owner) && !m.isLinked(row.Owner) {
		m.failover.retryLater(row.Owner, time.Now())
	}
}

// applyTableRow makes the ownership of a device follow its greatest row. m.mu is held.
func (m *Manager) applyTableRow(device cluster.Key) {
	row, known := m.table.Latest(device)
	is := m.ownershipOf(device)
	next, do := is.afterRow(m.self, row, known)
	if is == transferred && do == drop && m.lingering[device] {
		return
	}
	if is == transferred && do == rehandshake { // given back
		m.transferFailed(device)
	}
	m.transition(device, next, do)
}

// ownershipOf returns the ownership of a device. m.mu is held.
func (m *Manager) ownershipOf(device cluster.Key) ownership {
	if o, ok := m.ownership[device]; ok {
		return o
	}
	if own, ok := m.table.Own(device); ok && !own.Released {
		return active
	}
	return none
}

func (m *Manager) isActive(device cluster.Key) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.ownershipOf(device) == active
}

// transition changes the ownership of a device and takes the action. m.mu is held.
func (m *Manager) transition(device cluster.Key, next ownership, do action) {
	switch next {
	case none, active: // its row tells which
		delete(m.ownership, device)
	case initiating, passive, transferred:
		m.ownership[device] = next
	}
	switch do {
	case noAction, askSuccessorToRetry: // the caller does the latter
	case pause:
		m.engine.Pause(device)
	case drop:
		if row, owned := m.table.Owner(device); owned { // a successor's row can overtake its answer, for which packets wait
			m.forwarder.start(device, row.Owner, time.Now(), m.sendPacket)
		}
		m.forwarder.stop(device)
		m.engine.Drop(device)
	case rehandshake, resume:
		own, ok := m.table.Own(device)
		if !ok {
			return
		}
		if at := m.engine.RouteOf(device); at.Addr.IsValid() && at.Addr != own.Endpoint { // it has moved during the pause
			own.Endpoint, own.Local, own.Proxy = at.Addr, at.Local, at.Proxy
		}
		m.forwarder.stop(device)
		m.table.Claim([]placement.Session{own}, m.store.Stamp())
		if do == resume || m.Has(Stopping) {
			m.engine.Unpause(device)
			loop.Wake(m.drainWakeup)
			return
		}
		m.initiate(own)
	}
}
