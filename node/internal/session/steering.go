package session

import (
	"maps"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// kindInitiation carries a steeredInitiation.
const kindInitiation mesh.Message[steeredInitiation] = "initiation"

const (
	// decisionTTL is how long a device's initiations keep going to the same gateway, as cookies and retries require.
	decisionTTL = 120 * time.Second
	// retryGap distinguishes a retry from a duplicated datagram. WireGuard retries after 5 s (REKEY_TIMEOUT).
	retryGap = time.Second
	// pendingTTL is how long an unconfirmed handshake counts toward this gateway's load.
	pendingTTL = 3 * time.Second
	// unconfirmedTTL is how long a forwarded initiation leaves it open whether the device is connected to the target gateway. During
	// this time the device may be connected there although no table row shows it yet. A device that got no response retries by the
	// end of this time (REKEY_TIMEOUT).
	unconfirmedTTL = 5 * time.Second
)

// decision records the gateway to which a device's last initiation was steered.
type decision struct {
	target gateway.ID
	epoch  uint64         // epoch of the device's row at the time of the decision; a greater epoch shows that the target responded
	from   netip.AddrPort // source address of the last initiation
	at     time.Time      // time of the last initiation
	until  time.Time
}

// destination is the gateway that answers an initiation.
type destination struct {
	gateway gateway.ID
	remote  bool // the gateway is not this one, so the initiation is forwarded
}

// handshakeRequest is an authentic initiation with what is known about its device.
type handshakeRequest struct {
	device       cluster.Key
	from         netip.AddrPort
	now          time.Time
	owner        placement.Session // valid if owned
	owned        bool
	successor    gateway.ID            // the gateway that this one transferred the device to; zero: none
	accepts      func(gateway.ID) bool // whether a gateway takes devices
	moveToActive bool                  // the device's owner is a standby gateway, and an active gateway has room
	comesHome    bool                  // see Manager.comesHome
}

// steering decides which gateway responds to an initiation. It remembers its decisions and the handshakes pending at this
// gateway. It reads no clock and does no I/O.
type steering struct {
	self gateway.ID

	mu                sync.Mutex // guards the fields below
	decisions         map[cluster.Key]decision
	pendingHandshakes map[cluster.Key]pendingHandshake
	steeredConfirmed  map[gateway.ID]uint64 // number of devices confirmed here, keyed by the gateway that steered them
	lastExpiry        time.Time
	rnd               *rand.Rand
	placer            *placement.Placer
}

// pendingHandshake is a handshake that the device has not confirmed yet.
type pendingHandshake struct {
	from  gateway.ID // the gateway that forwarded the initiation, or this gateway
	until time.Time
}

func newSteering(self gateway.ID, seed uint64) *steering {
	return &steering{
		self:              self,
		decisions:         map[cluster.Key]decision{},
		pendingHandshakes: map[cluster.Key]pendingHandshake{},
		steeredConfirmed:  map[gateway.ID]uint64{},
		rnd:               rand.New(rand.NewPCG(seed, 0)),
		placer:            placement.NewPlacer(self),
	}
}

// decide returns the gateway that responds to an initiation. The first matching rule applies. The last rule calls the place
// function, which balances load:
//
//	transferred, successor accepts devices ──────────► the successor
//	owned by this gateway, need not move to active ──► here
//	passed on, retried, and the target was silent ───► here
//	passed on, target accepts devices ───────────────► the same target
//	answered here, no other owner since ─────────────► here
//	owner accepts devices, need not move ────────────► the owner
//	otherwise ───────────────────────────────────────► place
func (s *steering) decide(request handshakeRequest, place func(answering int, r *rand.Rand) (gateway.ID, bool)) destination {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expire(request.now)
	if !request.successor.IsZero() && request.accepts(request.successor) {
		return destination{gateway: request.successor, remote: true}
	}
	if request.owned && request.owner.Owner == s.self && !request.moveToActive {
		return destination{gateway: s.self}
	}
	d, decided := s.decisions[request.device]
	target, epoch := s.self, uint64(0)
	if request.owned {
		epoch = request.owner.Epoch
	}
	switch {
	case decided && d.target != s.self && request.accepts(d.target):
		retried := request.now.Sub(d.at) >= retryGap
		confirmed := request.owned && request.owner.Owner == d.target && request.owner.Epoch > d.epoch
		if !retried || confirmed {
			target = d.target
		}
		if !retried {
			epoch = d.epoch
		}
	case decided && d.target == s.self && !(request.ownedElsewhere(s.self) && request.owner.Epoch > d.epoch):
		epoch = d.epoch
	case request.ownedElsewhere(s.self) && !request.moveToActive && !request.comesHome:
		target = request.owner.Owner
	default:
		if t, here := place(len(s.pendingHandshakes), s.rnd); !here {
			target = t
		}
	}
	s.remember(request.device, target, epoch, request.from, request.now)
	return destination{gateway: target, remote: target != s.self}
}

// initiator chooses the gateway that initiates a handshake with a device.
func (s *steering) initiator(w placement.Criteria, loads []placement.Load) (gateway.ID, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.placer.Initiator(w, loads)
}

// remember records a decision. s.mu is held.
func (s *steering) remember(device cluster.Key, target gateway.ID, epoch uint64, from netip.AddrPort, now time.Time) {
	s.decisions[device] = decision{target: target, epoch: epoch, from: from, at: now, until: now.Add(decisionTTL)}
	if target == s.self {
		s.pendingHandshakes[device] = pendingHandshake{s.self, now.Add(pendingTTL)}
	}
}

// ownedElsewhere reports whether another gateway owns the device and accepts devices.
func (r *handshakeRequest) ownedElsewhere(self gateway.ID) bool {
	return r.owned && r.owner.Owner != self && r.accepts(r.owner.Owner)
}

// answerHere records that this gateway responds, because the initiation could not be forwarded or was returned. The epoch
// argument comes from the device's table row.
func (s *steering) answerHere(device cluster.Key, epoch uint64, from netip.AddrPort, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.remember(device, s.self, epoch, from, now)
}

// unconfirmed returns the devices that may be connected to a dead gateway although no table row shows it. These are the devices
// whose last initiation this gateway forwarded to the dead gateway, with no newer row since. The dead gateway may have responded,
// and died before its row was replicated. Such a device has roamed to the dead gateway and would keep sending there. The rowOf
// function returns a device's table row.
func (s *steering) unconfirmed(
	down gateway.ID, now time.Time, rowOf func(cluster.Key) placement.Session,
) map[cluster.Key]placement.Session {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := map[cluster.Key]placement.Session{}
	for device, d := range s.decisions {
		if d.target != down || now.Sub(d.at) >= unconfirmedTTL {
			continue
		}
		if row := rowOf(device); row.Epoch <= d.epoch {
			row.Owner, row.Endpoint, row.Proxy = down, d.from, s.self // this gateway received the initiation
			out[device] = row
		}
	}
	return out
}

// forget deletes the decision for a device that is being transferred, because its new gateway makes the decisions from now on.
func (s *steering) forget(device cluster.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.decisions, device)
}

// acceptSteered records a pending handshake that another gateway has steered here.
func (s *steering) acceptSteered(device cluster.Key, from gateway.ID, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expire(now)
	s.pendingHandshakes[device] = pendingHandshake{from, now.Add(pendingTTL)}
}

// answering returns the number of unconfirmed handshakes at this gateway, incoming and outgoing.
func (s *steering) answering(now time.Time) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expire(now)
	return len(s.pendingHandshakes)
}

// underWay reports whether an initiation from the device has just arrived here. This gateway should then not initiate a handshake
// itself, because that would cancel the device's handshake.
func (s *steering) underWay(device cluster.Key, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	d, ok := s.decisions[device]
	return ok && now.Sub(d.at).Abs() < retryGap
}

// receivedBy returns the gateway that received the initiation of a device's pending handshake, and false if none is pending.
func (s *steering) receivedBy(device cluster.Key) (gateway.ID, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	a, ok := s.pendingHandshakes[device]
	return a.from, ok
}

// wasSteered reports whether another gateway steered the device's pending handshake here.
func (s *steering) wasSteered(device cluster.Key) bool {
	from, ok := s.receivedBy(device)
	return ok && from != s.self
}

// confirmed removes the pending handshake of a device, and counts it if another gateway steered it here.
func (s *steering) confirmed(device cluster.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if a, ok := s.pendingHandshakes[device]; ok && a.from != s.self {
		s.steeredConfirmed[a.from]++
	}
	delete(s.pendingHandshakes, device)
}

// confirmedFrom returns how many devices from another gateway were confirmed here.
func (s *steering) confirmedFrom(from gateway.ID) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.steeredConfirmed[from]
}

// tidy frees the memory left over from a reconnect burst.
func (s *steering) tidy(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expire(now)
	s.decisions, s.pendingHandshakes = shrunk(s.decisions), shrunk(s.pendingHandshakes)
}

// shrunk returns a fresh copy of m if m has few entries, and otherwise m. Go maps do not release memory after deletions.
func shrunk[K comparable, V any](m map[K]V) map[K]V {
	const few = 512
	if len(m) > few {
		return m
	}
	return maps.Collect(maps.All(m))
}

// expire deletes old decisions and pending handshakes, at most once a second. s.mu is held.
func (s *steering) expire(now time.Time) {
	if now.Sub(s.lastExpiry) < time.Second {
		return
	}
	s.lastExpiry = now
	for k, d := range s.decisions {
		if now.After(d.until) {
			delete(s.decisions, k)
		}
	}
	for k, a := range s.pendingHandshakes {
		if now.After(a.until) {
			delete(s.pendingHandshakes, k)
		}
	}
}

// steeredInitiation is an initiation that one gateway forwards to another. The receiver returns it if it cannot respond, because
// it is full or does not know the device yet. It contains a handshake secret, and must not be logged.
type steeredInitiation struct {
	From       netip.AddrPort `cbor:"1,keyasint"`
	Initiation []byte         `cbor:"2,keyasint"` // opened; see vpn.OpenedInitiationSize
	Device     [32]byte       `cbor:"3,keyasint"`
	Returned   bool           `cbor:"4,keyasint,omitempty"`
	Local      netip.Addr     `cbor:"5,keyasint"`           // the address that the device sent it to
	Channel    uint32         `cbor:"6,keyasint,omitempty"` // proxy channel for the response; 0: none
	Load       int            `cbor:"7,keyasint,omitempty"` // the sender's sessions plus pending handshakes; 0: unknown
	Backlog    bool           `cbor:"8,keyasint,omitempty"` // see vpn.Gateway.HasBacklog
}

func (i *steeredInitiation) Valid() bool {
	return len(i.Initiation) == vpn.OpenedInitiationSize && i.Initiation[0] == 1 && i.From.IsValid() && i.From.Port() != 0 &&
		i.Load >= 0 && i.Load <= peers.MaxLoad
}

// Steer is the engine's [vpn.SteerFunc]. It returns true if this gateway should respond to the initiation; otherwise it forwards
// the initiation.
func (m *Manager) Steer(device vpn.Key, route vpn.Route, initiation []byte) bool {
	m.catchUpAfterSleep()
	if m.Has(Isolated) {
		m.assess() // this initiation ends the isolation
	}
	now, from := m.now(), route.Addr
	owner, owned := m.table.Owner(device)
	to, _ := m.forwarder.successor(device)
	last := m.latestAt(device, from, m.self, route.Local)
	accepts := func(n gateway.ID) bool {
		return m.peers.Of(n).Takes() && (m.canProxy(n) ||
			(!m.NonRoaming(last) && (m.mayAnswerDirectly(n, last, from) || !placement.ActiveHasRoom(m.ownLoad(), nil))))
	}
	request := handshakeRequest{
		device: device, from: from, now: now, owner: owner, owned: owned, successor: to, accepts: accepts,
		moveToActive: owned && m.shouldMoveToActive(owner.Owner, now), comesHome: owned && m.comesHome(device, owner.Owner),
	}
	d := m.steering.decide(request, func(answering int, r *rand.Rand) (gateway.ID, bool) {
		own := m.ownLoad()
		own.Sessions += answering
		return m.placeReachably(last, from, own, now, r)
	})
	if !d.remote {
		m.count.add(&m.count.AnsweredHere)
		return true
	}
	err := m.sendInitiation(d.gateway, steeredInitiation{
		From: from, Initiation: initiation, Device: device, Local: route.Local, Channel: m.offerChannel(device, route, d.gateway),
	})
	if err != nil {
		m.log.Debug("cannot forward the initiation; answering it here", "to", d.gateway, "err", err)
		m.steering.answerHere(device, owner.Epoch, from, now)
		m.count.add(&m.count.NotPassedOn)
		return true
	}
	m.count.add(&m.count.PassedOn)
	m.loads.countSteered(d.gateway, now)
	if m.cfg.EventsWanted() {
		m.cfg.Publish(api.Event{Kind: api.EventSteered, GatewayID: d.gateway.String(), DeviceID: cluster.KeyString(device)})
	}
	return false
}

// sendInitiation sends i, with this gateway's load, to another gateway. It does not block.
func (m *Manager) sendInitiation(to gateway.ID, i steeredInitiation) error {
	i.Backlog = m.engine.HasBacklog()
	if !m.cfg.GossipLoadOnly {
		i.Load = m.engine.Count() + m.arriving()
	}
	return kindInitiation.Send(m.mesh, to, i)
}

// onInitiation responds to an initiation that another gateway has forwarded, or returns it to that gateway.
func (m *Manager) onInitiation(from gateway.ID, i steeredInitiation) error {
	defer clear(i.Initiation)
	m.loads.noteLoad(from, i.Load, m.now())
	if i.Backlog {
		m.engine.DeferBackupPeers()
	}
	if i.Returned {
		m.count.add(&m.count.Returned)
		owner, _ := m.table.Owner(i.Device)
		m.steering.answerHere(i.Device, owner.Epoch, i.From, m.now())
	} else if !m.canServe(i.Device) {
		i.Returned = true
		return m.sendInitiation(from, i)
	} else {
		m.steering.acceptSteered(i.Device, from, m.now())
	}
	m.engine.Inject(i.Device, i.Initiation, m.answerRoute(i, from))
	return nil
}

// canServe reports whether this gateway can accept a device that another gateway has steered here.
func (m *Manager) canServe(device cluster.Key) bool {
	if _, err := m.store.Access(device); err != nil || !m.Ready() {
		return false
	}
	owner, owned := m.table.Owner(device)
	if to, _ := m.forwarder.successor(device); !to.IsZero() {
		return false
	}
	capacity, _ := m.cfg.Offer()
	return (owned && owner.Owner == m.self) || (m.engine.Count() < capacity && !m.Has(Draining))
}

// arriving returns the number of handshakes that are queued or unconfirmed at this gateway.
func (m *Manager) arriving() int { return m.steering.answering(m.now()) + m.engine.Waiting() }

// ownLoad returns this gateway's load for placement. It omits queued initiations, although the loads of peers include them. This
// makes a gateway prefer itself when the queues are equal. Otherwise such gateways would forward initiations to each other, which
// would double the cost of a handshake.
func (m *Manager) ownLoad() placement.Load {
	capacity, standby := m.cfg.Offer()
	return placement.Load{
		Node: m.self, Sessions: m.engine.Count(), Capacity: capacity, Standby: standby,
		Draining: !m.Ready() || m.Has(Draining),
	}
}

// Loads returns the loads of all live gateways, with this gateway's last.
func (m *Manager) Loads() []placement.Load { return append(m.loads.all(m.now()), m.ownLoad()) }

func (m *Manager) isStandby() bool {
	_, standby := m.cfg.Offer()
	return standby
}

// shouldMoveToActive reports whether the owner of a device is a standby gateway although an active one has room.
func (m *Manager) shouldMoveToActive(owner gateway.ID, now time.Time) bool {
	if (owner == m.self && !m.isStandby()) || (owner != m.self && !m.peers.Of(owner).Load.Standby) {
		return false
	}
	return placement.ActiveHasRoom(m.ownLoad(), m.loads.all(now))
}
