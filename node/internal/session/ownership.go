package session

import (
	"bytes"
	"cmp"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/vpn"
)

// ownership is this gateway's relation to a device. It is a state machine without clock or I/O: its inputs are session table
// rows and engine events, and its output is an action. The package documentation has a diagram.
//
// A takeover has two steps. Gateway B first claims the device from its owner A, which permits B to send. B confirms the
// device only when it hears the device. That can take long, because stock clients do not respond to B's keepalive. In
// between, A stops sending but keeps receiving. If B dies or does not reach the device, A needs new keys to send again,
// because B may already have used higher message counters.
type ownership uint8

const (
	none        ownership = iota // no keys, or they are about to be dropped
	initiating                   // a handshake was started, nothing is confirmed
	active                       // claimed or confirmed by this gateway: sends and receives
	passive                      // claimed by another gateway: only receives
	transferred                  // transferred to a successor; this gateway still receives, and forwards outgoing packets to the successor
)

// action is what a transition requires from the engine and the session table.
type action uint8

const (
	noAction            action = iota
	pause                      // stop sending
	drop                       // delete the session
	rehandshake                // claim the device and replace all its keys by a handshake; acts like resume if the gateway is stopping
	resume                     // claim the device and send with its current keys, which later go to the next successor
	askSuccessorToRetry        // ask the successor to send another keepalive
)

// successorGrace is how long a successor may try to reach a device that still sends to this gateway.
const successorGrace = time.Second

// afterRow returns the next ownership and action, given the device's highest-ranking table row. The known argument is false if
// the table has no row.
func (o ownership) afterRow(self gateway.ID, row placement.Session, known bool) (ownership, action) {
	foreign := known && row.Owner != self && !row.Released
	switch {
	case o == none || (!foreign && (o == active || o == initiating)):
		return o, noAction
	case !foreign: // passive or transferred, and the other gateway's row is released or gone
		return active, rehandshake
	case !row.Claimed || o == initiating:
		return none, drop
	case o == active:
		return passive, pause
	}
	return o, noAction
}

// afterHeard returns the next ownership and action when a device still sends to this gateway although another gateway has claimed
// it. The "since" argument is the time since the transfer.
//
// This gateway normally takes the device back, because the device's NAT may block all other gateways. The caller sets letsGo to
// prevent that, if this gateway is stopping or remains the device's proxy.
func (o ownership) afterHeard(since time.Duration, letsGo bool) (ownership, action) {
	switch {
	case o == transferred && (letsGo || since < successorGrace):
		return transferred, askSuccessorToRetry
	case o == transferred, o == passive && !letsGo:
		return active, rehandshake
	}
	return o, noAction
}

// confirmedBy reports whether a message from the device makes this gateway the owner. A message with newly negotiated keys always
// does. A message with imported keys does only if no other gateway has claimed the device since the import.
//
// After such a claim, the message proves nothing, because it may be older than the claim. The imported keys are also unsafe for
// sending, because the claiming gateway may have used higher counters. If the device keeps sending here, afterHeard handles it.
func (o ownership) confirmedBy(imported bool) bool {
	return !imported || (o != passive && o != transferred)
}

// OnEvent is the engine's callback for session events. It writes them to the session table.
func (m *Manager) OnEvent(e vpn.Event) {
	if e.Kind == vpn.Answered {
		m.answerAtBackupPeer(e.Device, e.Endpoint)
	}
	defer loop.Wake(m.rowWritten)
	m.mu.Lock()
	defer m.mu.Unlock()
	owner, owned := m.table.Owner(e.Device)
	own, _ := m.table.Own(e.Device)
	row, write := rowAfter(m.self, own, owner, owned, e)
	row.Owner = m.self
	m.endpoints.onEvent(e)
	m.dialTargets.onEvent(e, owner.Endpoint)
	switch {
	case e.Kind == vpn.HeardWhilePaused:
		m.onStillHeard(e.Device)
	case !write || (e.Kind == vpn.Confirmed && !m.ownershipOf(e.Device).confirmedBy(e.Imported)):
	case e.Kind == vpn.Confirmed:
		last, _ := m.table.Latest(e.Device)
		row.Roaming, row.Home = m.learnRoute(e), m.learnHome(e, cmp.Or(owner, last))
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
		m.noteInitiation(e)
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
	m.watchAlternation(row)
	if m.cfg.EventsWanted() {
		m.cfg.Publish(api.Event{Kind: api.EventConnected, GatewayID: m.self.String(), DeviceID: cluster.KeyString(e.Device)})
	}
	delete(m.ownership, e.Device) // the table row now marks it as active
	delete(m.claims, e.Device)
	m.moves.confirmed(e.Device)
	m.forwarder.stop(e.Device)
	if m.Has(evacuating) {
		loop.Wake(m.drainWakeup)
	}
	if !m.singleGateway() { // when a second gateway joins, copyLoop copies all sessions anyway
		m.copies.scheduleCopy(e.Device)
	}
	m.checkPreferred(e.Device)
}

// onSessionEnded cleans up after the engine has ended a session. The "owned" flag says whether the table still lists this gateway as
// the owner. m.mu is held.
//
// If the engine dropped a session that this gateway still owns, onSessionEnded starts a new handshake. This case arises when two
// gateways confirm the device at the same time and both drop it. Without the handshake, no gateway would serve the device.
func (m *Manager) onSessionEnded(e vpn.Event, owned bool) {
	delete(m.ownership, e.Device)
	delete(m.keepUntil, e.Device)
	delete(m.invited, e.Device)
	delete(m.missed, e.Device)
	delete(m.searches, e.Device)
	delete(m.directRetries, e.Device)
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

// rowAfter returns the row to write for a device after an event, and whether to write it. The "own" argument is the last row that
// this gateway wrote. The "owner" argument is the current owner's row, and is valid only if the "owned" flag is set.
//
// A gateway that neither owns the device nor has keys for it writes a released row. Such a row only preserves the device's
// timestamps for replay protection.
func rowAfter(self gateway.ID, own, owner placement.Session, owned bool, e vpn.Event) (row placement.Session, write bool) {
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

// onRemoteRow handles a row that another gateway wrote.
func (m *Manager) onRemoteRow(row placement.Session) {
	if !row.Released && !row.Claimed {
		m.watchAlternation(row)
		m.closeLeftPath(row)
	}
	if row.Proxy == m.self {
		m.engine.ReviewChannels(m.channelInUse, row.Device)
	}
	m.mu.Lock()
	m.applyTableRow(row.Device)
	m.mu.Unlock()
	if row.Owner != m.self && !row.Released && m.peers.Of(row.Owner).Down() {
		m.failover.retryLater(row.Owner, time.Now())
	}
}

// applyTableRow updates the ownership of a device from its highest-ranking row. m.mu is held.
func (m *Manager) applyTableRow(device cluster.Key) {
	row, known := m.table.Latest(device)
	is := m.ownershipOf(device)
	next, do := is.afterRow(m.self, row, known)
	if is == transferred && do == drop && m.lingering[device] {
		return
	}
	if is == transferred && do == rehandshake { // the successor gave the device back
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
	case none, active: // these states follow from the table row
		delete(m.ownership, device)
	case initiating, passive, transferred:
		m.ownership[device] = next
	}
	switch do {
	case noAction, askSuccessorToRetry: // the caller handles askSuccessorToRetry
	case pause:
		m.engine.Pause(device)
	case drop:
		if row, owned := m.table.Owner(device); owned { // flush the buffer: the successor's row may precede its acknowledgement
			m.forwarder.start(device, row.Owner, time.Now(), m.sendPacket)
		}
		m.forwarder.stop(device)
		m.engine.Drop(device)
	case rehandshake, resume:
		own, ok := m.table.Own(device)
		if !ok {
			return
		}
		if at := m.engine.RouteOf(device); at.Addr.IsValid() && at.Addr != own.Endpoint { // the device has roamed during the pause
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
