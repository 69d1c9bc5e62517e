package mesh

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// Status is the status of a member as seen by this gateway.
type Status uint8

// The values of Status. The third value, [Left], is declared separately.
const (
	Alive  Status = 1 // linked, or alive in serf and not declared down here
	Failed Status = 2 // neither linked nor considered alive
)

// Left is both a Status (the member has announced that it leaves the cluster) and the EventKind that reports this
// status.
const Left = 3

// String returns alive, failed or left.
func (s Status) String() string {
	switch s {
	case Alive:
		return "alive"
	case Failed:
		return "failed"
	case Left:
		return "left"
	}
	return "unknown"
}

// Member is another gateway, as this one sees it.
type Member struct {
	ID            gateway.ID
	Key           ed25519.PublicKey // nil until the first link
	Name, Version string
	Addr          netip.AddrPort // its advertised listen address
	Status        Status
	Linked        bool       // a link to it is up
	Relay         gateway.ID // the member that relays the link; zero if the link has no relay, or is absent
	InTrunk       bool       // the link runs through the trunk, see [Trunks]
	// the member is Failed and known not to run: it said goodbye, or its host refuses connections
	Exited     bool
	Stopped    bool          // the member exited with a goodbye and did not crash
	Protocol   uint          // version of the protocol on the link; 0 without a link
	Synced     bool          // we have merged all state that the member had when the link came up
	RTT        time.Duration // smoothed; 0 if not measured
	Distance   time.Duration // the lowest round trip, which load does not raise; 0 if unknown
	Overloaded bool          // its last heartbeat announced a slack, see MaxSlack
	Heartbeat  []byte        // payload of its last heartbeat; read-only
	// time since that heartbeat, or since a later one that its watchers presumably got; 0 if Unwatched
	HeartbeatAge time.Duration
	// the time from which HeartbeatAge counts; zero if Unwatched, or before the first heartbeat
	Heard   time.Time
	Counter uint64 // what its Config.Counter returned for this gateway, as of that heartbeat
	// other gateways watch it; its last heartbeat is valid until the next one, however old it is
	Unwatched bool
	// this gateway has kept the link through a gap, and awaits the event Confirmed
	Unconfirmed bool
	Since       time.Time // when Status last changed

	// Tags is what gossip says that the member has passed to SetTags; read-only, and nil if unknown. Gossip does not
	// authenticate its sender: whoever has a gossip key can forge the tags.
	Tags map[string]string
}

// EventKind is the kind of an Event.
type EventKind uint8

// The values of EventKind. The third value, [Left], is declared separately. The first event for a member is Up, and two
// Up events are always separated by Down or Left.
const (
	Up        EventKind = 1 // a link to the member was authenticated
	Down      EventKind = 2 // the failure detector declared the member dead, or the member announced its shutdown
	Heartbeat EventKind = 4 // a heartbeat with a payload arrived
	Synced    EventKind = 5 // every state was exchanged completely over a new link
	// Stalled means that this process was suspended for more than StallGap and its slack. All links are closed and
	// reestablished, so every peer gets another Synced event, or a Down event.
	Stalled EventKind = 6
	// Confirmed takes the place of Synced after a gap of more than StallGap that stayed within the slack. The member has
	// kept the link, and so has not declared this gateway down.
	Confirmed EventKind = 13
	// RefusedByPeer means that a member refuses this gateway, because its membership has ended or is suspended until it
	// is admitted again.
	RefusedByPeer EventKind = 7
	// Restored means that a member has received heartbeats that this process has not sent yet. So this process was
	// restored from a snapshot of its memory. The event is also sent if a member has met a clone of this process.
	Restored EventKind = 10
	// Copied means that a member refuses this process, because another process with the same key still runs. This Mesh
	// has no links from then on.
	Copied EventKind = 11
	// OriginalGone follows Copied if members have said for a minute that they are not linked to the other process. A
	// new Mesh would be accepted.
	OriginalGone EventKind = 12

	// Only Config.Observe receives the following kinds.
	Changed   EventKind = 8 // a field of the member may have changed
	Forgotten EventKind = 9 // the mesh no longer lists the member; only Member.ID is set
)

// String returns the kind in lower case.
func (k EventKind) String() string {
	switch k {
	case Up:
		return "up"
	case Down:
		return "down"
	case Left:
		return "left"
	case Heartbeat:
		return "heartbeat"
	case Synced:
		return "synced"
	case Stalled:
		return "stalled"
	case Confirmed:
		return "confirmed"
	case RefusedByPeer:
		return "refused by peer"
	case Restored:
		return "restored"
	case Copied:
		return "copied"
	case OriginalGone:
		return "original gone"
	case Changed:
		return "changed"
	case Forgotten:
		return "forgotten"
	}
	return "unknown"
}

// Event reports a change of a member, or of this gateway.
type Event struct {
	Kind     EventKind
	Member   Member         // zero for an event about this gateway; only ID and Key for RefusedByPeer
	Returned bool           // for Synced: the member has been down since its previous Synced event
	Gap      time.Duration  // for Stalled: how long this process did not run
	Evicted  bool           // for RefusedByPeer: evicted permanently
	Removed  bool           // set together with Evicted if this gateway was removed as dead, see ErrRemoved
	Left     bool           // set together with Evicted and Removed if this gateway has left, see ErrLeft
	Original netip.AddrPort // for Copied: where the other process runs; may be zero
	Cause    []byte         // for RefusedByPeer: what the peer's Config.ExclusionCause returned; may be nil
}

// maxEvents bounds the event queue. When the queue is full, Heartbeat events are dropped, and all peers are watched so
// that their next heartbeats make up for the loss.
const maxEvents = 4096

// queueEvent queues an event about p. The caller holds m.mu.
func (m *Mesh) queueEvent(k EventKind, p *peer) {
	m.observe(k, p)
	if m.cfg.Events == nil {
		return
	}
	if k == Heartbeat && len(m.events) >= maxEvents {
		m.watch.watchAll(time.Now().Add(watchAllFor))
		return
	}
	m.events = append(m.events, Event{Kind: k, Member: p.member(time.Now()), Returned: k == Synced && p.wasDown})
	loop.Wake(m.eventsReady)
}

// observe calls Config.Observe. The caller holds m.mu.
func (m *Mesh) observe(k EventKind, p *peer) {
	if m.cfg.Observe != nil {
		m.observed[p.id] = true
		p.seenUnwatched = p.unwatched
		m.cfg.Observe(Event{Kind: k, Member: p.member(time.Now())})
	}
}

// observeAll passes the members to Config.Observe. The heartbeat loop calls it, so a change that is not urgent needs no
// call of observe. It omits the members that have stayed unwatched, which change only with an event.
func (m *Mesh) observeAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		if !p.unwatched || !p.seenUnwatched {
			m.observe(Changed, p)
		}
	}
	if len(m.observed) == len(m.peers) { // every peer has been observed
		return
	}
	for id := range m.observed {
		if m.peers[id] == nil {
			delete(m.observed, id)
			m.cfg.Observe(Event{Kind: Forgotten, Member: Member{ID: id}})
		}
	}
}

// deliverEvents calls Config.Events for each queued event, in order.
func (m *Mesh) deliverEvents(ctx context.Context) error {
	for loop.Wait(ctx, m.eventsReady, nil) {
		m.mu.Lock()
		events := m.events
		m.events = nil
		m.mu.Unlock()
		for _, e := range events {
			m.cfg.Events(e)
		}
	}
	return ctx.Err()
}

const (
	maxPeerAddrs = 8
	maxPeers     = 4096 // serf's members are not authenticated, so their number must be bounded
)

// peer is this gateway's state for another gateway. Mesh.mu guards all fields.
type peer struct {
	id            gateway.ID
	key           ed25519.PublicKey
	name, version string
	boot          uint64           // boot number of the last linked process
	gossipBoot    uint64           // boot number in its serf name
	addr          netip.AddrPort   // its advertised listen address
	addrs         []netip.AddrPort // where it may be reached, the best first
	listenAddr    netip.AddrPort   // where the last linked process certainly listens; zero if unknown. See listen_addr.go

	link       *link // nil if not linked
	dialLocked bool  // a link to it is being established, see lockDial
	up         bool  // true from an Up event until a Down or Left event
	down       bool  // true from a Down event until an Up event
	wasDown    bool  // true from a Down or Left event until a Synced event
	exited     bool  // see Member.Exited
	stopped    bool  // see Member.Stopped
	left       bool  // it announced that it leaves the cluster
	synced     bool
	gossip     gossipStatus      // the highest status among the peer's serf nodes
	tags       map[string]string // see Member.Tags
	tagsBoot   uint64            // boot number in the serf name that the tags belong to
	since      time.Time         // when lastStatus changed
	lastStatus Status            // the last result of the status method

	lastHeard    time.Time // last heartbeat on a link
	rtt          time.Duration
	distance     distance
	slack        time.Duration // from its last heartbeat
	heartbeat    []byte
	heartbeatAt  time.Time
	heartbeatSeq uint64 // highest Seq from the process with the number in boot
	counter      uint64
	peerWatch
	seenUnwatched bool // Member.Unwatched, as Config.Observe last got it

	askedAt time.Time           // when witnesses were asked; zero if they were not
	asked   []gateway.ID        // the witnesses that were asked since askedAt
	replies map[gateway.ID]bool // the answer of each witness: whether it receives the peer's heartbeats

	downSince   time.Time // when it went down; valid while down
	dials       int       // dials in progress
	redialNow   bool      // dial it even though a dial is in progress
	redialNowAt time.Time
	refusedAt   time.Time // when one side refused the other
	unknownAt   time.Time // when it last refused this gateway for a reason that a voucher may remove
	backoff     time.Duration
	nextDial    time.Time // when to dial it again
	// since the last link closed, the peer's host has refused a TCP connection from us or our relay
	hostRefused bool

	via          gateway.ID // the relay of the last link; zero if that link had none
	relayAt      time.Time  // when to dial it through a relay; zero if no relay is available or needed
	relayBackoff time.Duration
	relayDialing bool
	listed       listing // in Mesh.neighbors

	inTrunk       bool      // the last link ran through the trunk
	trunkAnswered time.Time // see postponeDown
}

// status returns the Status to report for p.
func (p *peer) status() Status {
	switch {
	case p.left:
		return Left
	case p.link != nil, p.up:
		return Alive
	case p.gossip == gossipAlive && !p.down:
		return Alive
	}
	return Failed
}

// updateStatus updates lastStatus and since if the status has changed.
func (p *peer) updateStatus(now time.Time) {
	if s := p.status(); s != p.lastStatus {
		p.lastStatus = s
		p.since = now
	}
}

func (p *peer) member(now time.Time) Member {
	p.updateStatus(now)
	m := Member{
		ID:         p.id,
		Key:        p.key,
		Name:       p.name,
		Version:    p.version,
		Addr:       p.addr,
		Status:     p.lastStatus,
		Linked:     p.link != nil,
		Synced:     p.synced,
		RTT:        p.rtt,
		Heartbeat:  p.heartbeat,
		Counter:    p.counter,
		Unwatched:  p.unwatched,
		Distance:   p.distance.estimate,
		Overloaded: p.slack > 0,
		Since:      p.since,
	}
	m.Exited = p.down && (p.exited || p.hostRefused)
	m.Stopped = p.down && p.exited && p.stopped
	if p.link != nil {
		m.Protocol = p.link.proto
		m.Relay = p.via
		m.InTrunk = p.inTrunk
		m.Unconfirmed = p.link.awaitedEcho != 0
	}
	if p.link == nil || p.tagsBoot == p.gossipBoot {
		m.Tags = p.tags
	}
	switch {
	case p.unwatched:
	case p.presumed:
		m.Heard = p.lastHeard
		m.HeartbeatAge = now.Sub(p.lastHeard)
	case !p.heartbeatAt.IsZero():
		m.Heard = p.heartbeatAt
		m.HeartbeatAge = now.Sub(p.heartbeatAt)
	}
	return m
}

// addAddr adds an address of p. The caller sets first if p was just reached at this address, which moves the address to
// the front of the list.
func (p *peer) addAddr(a netip.AddrPort, first bool) {
	if !a.IsValid() || a.Port() == 0 || a.Addr().IsUnspecified() {
		return
	}
	i := slices.Index(p.addrs, a)
	switch {
	case i >= 0 && !first:
		return
	case i >= 0:
		p.addrs = slices.Delete(p.addrs, i, i+1)
	case len(p.addrs) == maxPeerAddrs:
		p.addrs = p.addrs[:maxPeerAddrs-1]
	}
	if first {
		p.addrs = slices.Insert(p.addrs, 0, a)
	} else {
		p.addrs = append(p.addrs, a)
	}
}

// peer returns the entry of id and creates it if needed. It returns nil if id is blocked or there
// are too many peers. The caller holds m.mu.
func (m *Mesh) peer(id gateway.ID) *peer {
	p := m.peers[id]
	if _, blocked := m.blocked[id]; p == nil && !blocked && len(m.peers) < maxPeers {
		p = &peer{id: id, since: time.Now()}
		m.peers[id] = p
	}
	return p
}

// isPeerAddr reports whether the address belongs to a previously linked member or is in Config.KnownAddrs.
func (m *Mesh) isPeerAddr(a netip.Addr) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.knownAddrs[a] {
		return true
	}
	for _, p := range m.peers {
		if p.key != nil && slices.ContainsFunc(p.addrs, func(b netip.AddrPort) bool { return b.Addr() == a }) {
			return true
		}
	}
	return false
}

// installLink makes l the current link to its peer. The parameter ours is the hello that this gateway sent on l.
// installLink returns false if the existing link is preferred, or if this gateway is leaving or a copy; the caller must
// then close l.
func (m *Mesh) installLink(l *link, ours hello) bool {
	l.agreeOnAddrs(ours)
	m.EndSingleGateway()
	<-m.singleMode.firstHeartbeat // Config.Heartbeat must see the end of single-gateway mode before a link starts
	now := time.Now()
	m.mu.Lock()
	p := m.peer(l.id)
	if p == nil || m.leaving || m.isCopy.Load() {
		m.mu.Unlock()
		return false
	}
	if l.dialer == m.self.id {
		p.dialLocked = false
	}
	old := p.link
	if old != nil && old.hello.gossip() == l.hello.gossip() && !old.yieldsTo(l.control, l.dialer) && p.isFresh(now) &&
		!old.isSilentFor(l.hello) {
		m.mu.Unlock()
		return false
	}
	if p.up && p.boot != l.hello.Boot { // the process that was linked is gone
		m.setGone(p, Down)
	}
	if p.boot != l.hello.Boot {
		p.heartbeatSeq = 0
	}
	l.earlierSeq = p.heartbeatSeq               // the link does not run yet
	if l.isDirect() && len(m.idAt) < maxAddrs { // prevents another dial to this address, which could replace this link
		m.idAt[l.remoteMeshAddr()] = p.id
	}
	rerouted := p.via != l.relayID() || p.inTrunk != l.control.inTrunk
	p.takeHello(l)
	p.setLink(l, now)
	p.updateStatus(now)
	if !p.up {
		p.up = true
		m.queueEvent(Up, p)
	}
	m.observe(Changed, p)
	m.mu.Unlock()
	if old != nil {
		old.close(errReplaced)
	}
	if rerouted {
		l.logRoute()
	}
	m.endIfOutdated(l, ours)
	loop.Wake(m.dialDue)
	loop.Wake(m.witnessed)
	return true
}

// takeHello records the process and the addresses that a new link shows.
func (p *peer) takeHello(l *link) {
	p.key = l.key
	p.name = l.hello.Name
	p.version = l.hello.Version
	p.boot = l.hello.Boot
	p.gossipBoot = l.hello.gossip()
	if p.addr != l.hello.Addr { // the peer may have moved
		p.distance = distance{}
	}
	p.addr = l.hello.Addr
	p.setListenAddr(l.listenAddr())
	p.addAddr(l.hello.Addr, false)
	p.addAddr(l.remoteMeshAddr(), false)
}

// setLink makes l the link of p, and resets failure detection and dialing.
func (p *peer) setLink(l *link, now time.Time) {
	p.link = l
	p.via = l.relayID()
	p.inTrunk = l.control.inTrunk
	p.rtt = l.rtt
	p.synced = false

	p.left = false
	p.down = false
	p.exited = false
	p.hostRefused = false
	p.lastHeard = now
	p.askedAt = time.Time{}
	p.peerWatch = peerWatch{inRing: p.inRing}

	p.redialNow = false
	p.backoff = 0
	p.nextDial = time.Time{}
	p.relayAt = time.Time{}
	p.relayBackoff = 0
}

// endIfOutdated closes a new link if the peer's membership or this gateway's address changed during the handshake.
// Recheck and useAddrs miss such a link, because it was not installed yet.
func (m *Mesh) endIfOutdated(l *link, ours hello) {
	m.recheckLink(l)
	if addr, boot := m.currentAddr(); boot != ours.Gossip || l.isOutdated(addr, m.Addrs().Outside) {
		l.close(errAddrChanged)
	}
}

// yieldsTo reports whether a new link over w replaces the working link l. Both ends must reach the same decision. The
// preferred route wins. On the same route, the link whose dialer has the lower ID wins. If both links have the same
// dialer, the newer link wins, because a gateway redials only after it has lost the first link.
func (l *link) yieldsTo(w *wire, dialer gateway.ID) bool {
	if w.route() != l.control.route() {
		return w.route() < l.control.route()
	}
	return dialer.Compare(l.dialer) <= 0
}

// isSilentFor reports whether the sender of a hello hears nothing on l, so that l works in one direction at most.
func (l *link) isSilentFor(h hello) bool { return bytes.Equal(h.Silent, l.hello.Link) }

// onLinkClosed is called when a link has closed. A peer that was up is redialed at once to find out whether it is
// alive.
func (m *Mesh) onLinkClosed(l *link) {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peers[l.id]
	if p == nil || p.link != l {
		return
	}
	p.link = nil
	p.synced = false
	m.repairStreams()
	p.startWatching(time.Now())
	p.updateStatus(time.Now())
	m.observe(Changed, p)
	if p.up {
		p.nextDial = time.Now()
		loop.Wake(m.dialDue)
		loop.Wake(m.witnessed)
	}
}

// setGone marks a peer that is up as Down or Left. It returns the peer's link, which the caller must close after
// releasing m.mu.
func (m *Mesh) setGone(p *peer, k EventKind) *link {
	l := p.link
	if !p.up {
		return l
	}
	if l != nil && !p.overdue { // otherwise the repair has begun
		m.repairStreams()
	}
	p.up = false
	p.link = nil
	p.synced = false
	p.askedAt = time.Time{}
	p.down = k == Down
	p.left = k == Left
	p.wasDown = true
	now := time.Now()
	p.startWatching(now)
	p.downSince = now
	p.nextDial = now.Add(HeartbeatInterval)
	p.updateStatus(now)
	m.queueEvent(k, p)
	loop.Wake(m.dialDue)
	return l
}

// markGone records that a peer has exited. It does nothing unless l is the peer's current link; pass nil for a peer
// without a link. The caller must not hold m.mu.
func (m *Mesh) markGone(id gateway.ID, l *link, k EventKind, why string) {
	m.mu.Lock()
	p := m.peers[id]
	gone := p != nil && p.up && p.link == l
	if gone {
		p.exited = true
		p.stopped = l != nil
		m.setGone(p, k)
	}
	m.mu.Unlock()
	if !gone {
		return
	}
	if l != nil {
		l.close(errPeerGone)
	}
	m.log.Info("peer gone", "peer", id, "state", k, "why", why)
}
