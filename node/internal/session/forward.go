package session

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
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

const (
	// kindPacket carries a packet to the successor of its device: the device's key, then the packet.
	kindPacket mesh.Message[[]byte] = "packet"
	// kindKeepaliveRequest asks the successor of a device for another keepalive.
	kindKeepaliveRequest mesh.Message[keepaliveRequest] = "keepalive-request"
)

type keepaliveRequest struct {
	Device []byte   `cbor:"1,keyasint"` // a cluster.Key; not an array, which the decoder would pad or truncate
	Route  rowRoute `cbor:"2,keyasint"` // the route on which the sender receives from the device
}

func (r *keepaliveRequest) Valid() bool {
	return len(r.Device) == len(cluster.Key{}) && zoneless(r.Route.Endpoint, r.Route.Local)
}

// Limits on the packets that are buffered until a successor has acknowledged the transfer.
const (
	maxHeldPackets = 64      // maximum packets per device
	maxHeldBytes   = 4 << 20 // maximum bytes for all devices together
)

// forwarder sends packets for transferred devices to their successors.
type forwarder struct {
	mu      sync.Mutex // guards the fields below, and keeps packets in order
	devices map[cluster.Key]*forwardedDevice
	bytes   int // total size of the buffered packets
}

type forwardedDevice struct {
	to      gateway.ID // zero until the successor acknowledges; packets are buffered until then
	since   time.Time  // time of the acknowledgement
	packets [][]byte   // buffered
}

func newForwarder() *forwarder { return &forwarder{devices: map[cluster.Key]*forwardedDevice{}} }

// hold starts buffering packets for a device.
func (f *forwarder) hold(k cluster.Key) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.devices[k] == nil {
		f.devices[k] = &forwardedDevice{}
	}
}

// start sends a device's buffered packets to its successor, and forwards all later ones.
func (f *forwarder) start(k cluster.Key, to gateway.ID, now time.Time, send func(gateway.ID, cluster.Key, []byte)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[k]
	if d == nil {
		return
	}
	d.to, d.since = to, now
	for _, packet := range f.takeHeld(d) {
		send(to, k, packet)
	}
}

// successor returns the gateway to which a device was transferred, and the time of that gateway's acknowledgement. Both are zero
// if there is no acknowledged transfer.
func (f *forwarder) successor(k cluster.Key) (to gateway.ID, since time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.devices[k]; d != nil {
		return d.to, d.since
	}
	return to, since
}

// devicesAt returns the devices that were transferred to a gateway.
func (f *forwarder) devicesAt(id gateway.ID) (keys []cluster.Key) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for k, d := range f.devices {
		if d.to == id {
			keys = append(keys, k)
		}
	}
	return keys
}

// stop ends forwarding for a device and returns its buffered packets.
func (f *forwarder) stop(k cluster.Key) [][]byte {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[k]
	if d == nil {
		return nil
	}
	delete(f.devices, k)
	return f.takeHeld(d)
}

// takeHeld removes and returns the buffered packets of a device. f.mu is held.
func (f *forwarder) takeHeld(d *forwardedDevice) [][]byte {
	packets := d.packets
	d.packets = nil
	for _, packet := range packets {
		f.bytes -= len(packet)
	}
	return packets
}

// forward sends a packet to the device's successor, or buffers a copy of it. It drops the packet if the buffer is full.
func (f *forwarder) forward(k cluster.Key, packet []byte, send func(gateway.ID, cluster.Key, []byte)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[k]
	switch {
	case d == nil:
	case !d.to.IsZero():
		send(d.to, k, packet)
	case len(d.packets) < maxHeldPackets && f.bytes+len(packet) <= maxHeldBytes:
		d.packets = append(d.packets, slices.Clone(packet))
		f.bytes += len(packet)
	}
}

// Forward is the engine's [vpn.ForwardFunc]. It handles packets for devices to which this gateway no longer sends. It does not
// block.
func (m *Manager) Forward(k vpn.Key, packet []byte) { m.forwarder.forward(k, packet, m.sendPacket) }

// sendPacket sends a packet to the gateway that serves the packet's device. Like a router, it drops the packet if the queue is
// full.
func (m *Manager) sendPacket(to gateway.ID, k cluster.Key, packet []byte) {
	b := append(make([]byte, 0, len(k)+len(packet)), k[:]...)
	_ = kindPacket.Send(m.mesh, to, append(b, packet...))
}

// onPacket sends a forwarded packet to its device.
func (m *Manager) onPacket(from gateway.ID, payload []byte) error {
	var k cluster.Key
	if len(payload) <= len(k) {
		return errors.New("not a packet")
	}
	copy(k[:], payload)
	m.engine.DeliverFrom(from, k, payload[len(k):])
	return nil
}

// onStillHeard reacts to a device that sends to this gateway although another one owns it. m.mu is held.
func (m *Manager) onStillHeard(k cluster.Key) {
	now := time.Now()
	to, since := m.forwarder.successor(k)
	is := m.ownershipOf(k)
	if is == transferred && to.IsZero() {
		return // the device's successor has not answered yet
	}
	proxy := is == transferred && m.becomesProxy(k, to)
	if proxy && m.Has(UplinkDown|HostBroken|Outdated) { // a faulty gateway drops the keys, so that it only proxies and never decrypts
		m.transition(k, none, drop)
		return
	}
	next, do := is.afterHeard(now.Sub(since), m.Has(Stopping) || proxy)
	if do == askSuccessorToRetry {
		at := m.engine.RouteOf(k)
		request := keepaliveRequest{k[:], rowRoute{at.Addr, at.Local, at.Proxy}}
		_ = kindKeepaliveRequest.Send(m.mesh, to, request) // if it is lost, the device's next message triggers another
	} else if is == transferred && do == rehandshake {
		m.transferFailed(k)
	}
	m.transition(k, next, do)
}

// onKeepaliveRequest sends a keepalive to a device that still sends to its previous gateway. If the device has roamed since the
// transfer, it also starts a handshake at the new address.
func (m *Manager) onKeepaliveRequest(from gateway.ID, r keepaliveRequest) error {
	k, at := cluster.Key(r.Device), r.Route
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ownershipOf(k) != active {
		return nil
	}
	m.engine.Keepalive(k)
	if own, _ := m.table.Own(k); own.Claimed && !own.Proxy.IsZero() && at.Endpoint.IsValid() && at.Endpoint != own.Endpoint {
		own.Endpoint, own.Local, own.Proxy = at.Endpoint, at.Local, cmp.Or(at.Proxy, from)
		m.initiate(own)
	}
	return nil
}

// kindDatagram carries a transport message that a device sent to the wrong gateway.
const kindDatagram mesh.Message[datagram] = "datagram"

const (
	misroutedQueueSize = 256                    // maximum number of queued messages
	misroutedInterval  = 5 * time.Second        // misrouted messages trigger at most one handshake per device in this time
	uncertainPause     = 100 * time.Millisecond // see mayInitiate
	yieldPause         = 2 * rehandshakeSilence // replaces uncertainPause on the minority side, so that the majority acts first
	maxInitiated       = 4096                   // maximum number of entries in misroutedQueue.initiated
)

// misroutedPacket is a transport message with a receiver index that the engine does not know.
type misroutedPacket struct {
	index   uint32
	from    netip.AddrPort
	local   netip.Addr
	message []byte // nil if another gateway forwarded it
}

// misroutedQueue holds misrouted messages until the loop routes them. New ones are dropped while it is full.
type misroutedQueue struct {
	queue     chan misroutedPacket
	responses chan netip.AddrPort       // sources of handshake responses with an unknown index
	initiated map[cluster.Key]time.Time // when each device's last handshake was triggered; only the loop uses it
}

func newMisroutedQueue() *misroutedQueue {
	return &misroutedQueue{
		queue: make(chan misroutedPacket, misroutedQueueSize), responses: make(chan netip.AddrPort, misroutedQueueSize),
		initiated: map[cluster.Key]time.Time{},
	}
}

// put queues a copy of the message. It does not block.
func (q *misroutedQueue) put(index uint32, from vpn.Route, message []byte) {
	select {
	case q.queue <- misroutedPacket{index, from.Addr, from.Local, slices.Clone(message)}:
	default:
	}
}

// mayInitiate limits the handshakes triggered by misrouted messages to one per device per misroutedInterval.
//
// If another gateway may still serve the device, the caller must pass a nonzero pause. The first message then only starts the
// pause, and a message after the pause triggers the handshake. The first message proves little: it may have been in flight while
// the device rekeyed with another gateway. Also, clients ignore an initiation within 50 ms of the previous initiation.
func (q *misroutedQueue) mayInitiate(k cluster.Key, pause time.Duration, now time.Time) bool {
	last, ok := q.initiated[k]
	if ok && now.Sub(last) < misroutedInterval {
		return false
	}
	wait := pause > 0 && (!ok || now.Sub(last) >= 2*misroutedInterval)
	if len(q.initiated) >= maxInitiated {
		for k, at := range q.initiated {
			if now.Sub(at) >= misroutedInterval {
				delete(q.initiated, k)
			}
		}
		if len(q.initiated) >= maxInitiated {
			return false
		}
	}
	q.initiated[k] = now
	if wait {
		q.initiated[k] = now.Add(pause - misroutedInterval)
	}
	return !wait
}

// datagram is the body of kindDatagram.
type datagram struct {
	From    netip.AddrPort `cbor:"1,keyasint"`
	Message []byte         `cbor:"2,keyasint"`
	Local   netip.Addr     `cbor:"3,keyasint"` // the address that the device sent it to
}

func (d *datagram) Valid() bool {
	return len(d.Message) >= 32 && d.Message[0] == 4 && d.From.IsValid() && d.From.Port() != 0
}

// OnUnknown is the engine's [vpn.UnknownFunc]. It handles transport messages with an unknown receiver index.
func (m *Manager) OnUnknown(index uint32, from vpn.Route, message []byte) {
	m.misrouted.put(index, from, message)
}

func (m *Manager) misroutedLoop(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case p := <-m.misrouted.queue:
			m.routeMisrouted(p, time.Now())
		case from := <-m.misrouted.responses:
			m.afterUnknownResponse(from, time.Now())
		}
	}
}

// routeMisrouted finds the device by the receiver index of a message. The source of the message is never answered.
//
//	owner is another gateway, alive ──────────► pass the message on
//	owner is another gateway, dead, keys held ► take the device over, open the message
//	the same without keys, behind a balancer ─► take the device over by a handshake, if it sends from its known endpoint
//	owner is this gateway ────────────────────► the device made keys with a gateway that died with them: new handshake
//	                                            at its known endpoint
//	unknown, from the endpoint of a device ───► see rehandshakeAt
func (m *Manager) routeMisrouted(p misroutedPacket, now time.Time) {
	owner, ok := m.table.ByIndex(p.index)
	switch {
	case !ok && p.message != nil:
		m.rehandshakeAt(p.from, now)
	case ok && owner.Owner == m.self:
		if p.message != nil { // the session may have moved here while the message was queued
			m.engine.InjectTransport(p.message, p.from, nil)
		}
		if p.from == owner.Endpoint && m.misrouted.mayInitiate(owner.Device, 0, now) {
			m.initiate(owner)
		}
	case !ok || p.message == nil: // forward only once, to avoid loops between gateways that disagree
	case m.peers.Of(owner.Owner).Alive():
		_ = kindDatagram.Send(m.mesh, owner.Owner, datagram{p.from, p.message, p.local}) // lost if the queue is full, as in a router
	case m.engine.HasImport(owner.Device) && m.misrouted.mayInitiate(owner.Device, 0, now):
		m.takeOver([]placement.Session{owner}, api.MoveFailover)
		m.engine.InjectTransport(p.message, p.from, func(vpn.Key) vpn.Route { return vpn.Route{Addr: p.from, Local: p.local} })
	case m.isBalanced(owner) && p.from == owner.Endpoint && m.misrouted.mayInitiate(owner.Device, 0, now):
		owner.Proxy, owner.Local = m.self, p.local // act as the entry gateway, or the handshake would not reach the device
		m.takeOver([]placement.Session{owner}, api.MoveFailover)
	}
}

// rehandshakeAt starts a handshake with this gateway's device at the given address. It is called when a message from that address
// uses keys that are in no table row.
//
// That happens only after a takeover or during a partition. The device first negotiates keys with a gateway B that this gateway
// cannot reach. A delayed message from this gateway then makes the device roam back. The device now sends here, but with B's keys.
func (m *Manager) rehandshakeAt(from netip.AddrPort, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	k, imported, ok := m.endpoints.device(from)
	missed := func(g peers.Gateway) bool { return g.Missed }
	if !ok || (!imported && !m.peers.View().Any(missed)) {
		return
	}
	var pause time.Duration
	if !imported {
		pause = uncertainPause
		if m.inMinority() {
			pause = yieldPause
		}
	}
	if own, mine := m.table.Own(k); mine && !own.Released && own.Endpoint == from && m.misrouted.mayInitiate(k, pause, now) {
		m.initiate(own)
	}
}

// onDatagram decrypts a transport message that a device sent to another gateway.
func (m *Manager) onDatagram(from gateway.ID, d datagram) error {
	m.engine.InjectTransport(d.Message, d.From, func(k vpn.Key) vpn.Route { return m.routeThrough(from, k, d) })
	index := binary.LittleEndian.Uint32(d.Message[4:])
	if own, ok := m.table.ByIndex(index); ok && own.Owner == m.self && index != own.Index && index != own.Previous {
		// This gateway owns the device, but the device uses keys from another gateway's row. Queue the message, so that
		// routeMisrouted can start a handshake.
		m.misrouted.put(index, vpn.Route{Addr: d.From}, nil)
	}
	return nil
}

// endpointIndex is a one-to-one map between this gateway's devices and their endpoints. The caller must serialize access.
type endpointIndex struct {
	byEndpoint map[netip.AddrPort]cluster.Key
	byDevice   map[cluster.Key]deviceEndpoint
}

type deviceEndpoint struct {
	at       netip.AddrPort
	imported bool // the device was taken over and has not rekeyed since
}

func newEndpointIndex() *endpointIndex {
	return &endpointIndex{byEndpoint: map[netip.AddrPort]cluster.Key{}, byDevice: map[cluster.Key]deviceEndpoint{}}
}

func (x *endpointIndex) device(at netip.AddrPort) (k cluster.Key, imported, ok bool) {
	k, ok = x.byEndpoint[at]
	return k, x.byDevice[k].imported, ok
}

func (x *endpointIndex) put(k cluster.Key, at netip.AddrPort, imported bool) {
	x.drop(k)
	if other, ok := x.byEndpoint[at]; ok {
		x.drop(other)
	}
	if at.IsValid() {
		x.byEndpoint[at], x.byDevice[k] = k, deviceEndpoint{at, imported}
	}
}

func (x *endpointIndex) drop(k cluster.Key) {
	if d, ok := x.byDevice[k]; ok {
		delete(x.byEndpoint, d.at)
		delete(x.byDevice, k)
	}
}

// onEvent updates the index from an engine event.
func (x *endpointIndex) onEvent(e vpn.Event) {
	switch e.Kind {
	case vpn.Confirmed:
		x.put(e.Device, e.Endpoint, e.Imported)
	case vpn.Roamed:
		x.put(e.Device, e.Endpoint, x.byDevice[e.Device].imported)
	case vpn.Ended:
		x.drop(e.Device)
	}
}
