package session

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

const (
	// kindPacket carries a packet to the successor of its device: the device's key, then the packet.
	kindPacket mesh.Message[[]byte] = "packet"
	// kindKeepaliveRequest asks the successor of a device for another keepalive.
	kindKeepaliveRequest mesh.Message[keepaliveRequest] = "knock"
)

type keepaliveRequest struct {
	Device []byte   `cbor:"1,keyasint"` // a cluster.Key; the decoder would pad or cut an array
	Route  rowRoute `cbor:"2,keyasint"` // on which the sender receives from the device
}

func (r *keepaliveRequest) Valid() bool {
	return len(r.Device) == len(cluster.Key{}) && zoneless(r.Route.Endpoint, r.Route.Local)
}

// Limits on the packets that are buffered until a successor has acknowledged the transfer.
const (
	maxHeldPackets = 64      // per device
	maxHeldBytes   = 4 << 20 // in all
)

// forwarder sends packets for transferred devices to their successors.
type forwarder struct {
	mu      sync.Mutex // guards the fields below, and keeps packets in order
	devices map[cluster.Key]*forwardedDevice
	bytes   int // total size of the buffered packets
}

type forwardedDevice struct {
	to      cluster.GatewayID // zero until the successor acknowledges; packets are buffered until then
	since   time.Time         // time of the acknowledgement
	packets [][]byte          // buffered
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
func (f *forwarder) start(k cluster.Key, to cluster.GatewayID, now time.Time, send func(cluster.GatewayID, cluster.Key, []byte)) {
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

// successor returns the gateway to which a device was transferred and when it acknowledged. Both are zero if there is no
// acknowledged transfer.
func (f *forwarder) successor(k cluster.Key) (to cluster.GatewayID, since time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.devices[k]; d != nil {
		return d.to, d.since
	}
	return to, since
}

// devicesAt returns the devices that were transferred to a gateway.
func (f *forwarder) devicesAt(id cluster.GatewayID) (keys []cluster.Key) {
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
func (f *forwarder) forward(k cluster.Key, packet []byte, send func(cluster.GatewayID, cluster.Key, []byte)) {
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

// sendPacket sends a packet to the gateway of its device. It is lost if the queue is full, as in a router.
func (m *Manager) sendPacket(to cluster.GatewayID, k cluster.Key, packet []byte) {
	b := append(make([]byte, 0, len(k)+len(packet)), k[:]...)
	_ = kindPacket.Send(m.mesh, mesh.GatewayID(to), append(b, packet...))
}

// onPacket sends a forwarded packet to its device.
func (m *Manager) onPacket(_ mesh.GatewayID, payload []byte) error {
	var k cluster.Key
	if len(payload) <= len(k) {
		return errors.New("not a packet")
	}
	copy(k[:], payload)
	m.engine.Deliver(k, payload[len(k):])
	return nil
}

// onStillHeard reacts to a device that sends to this gateway although another one owns it. m.mu is held.
func (m *Manager) onStillHeard(k cluster.Key) {
	now := time.Now()
	to, since := m.forwarder.successor(k)
	is := m.ownershipOf(k)
	if is == transferred && to.IsZero() {
		return // its successor has not answered yet
	}
	proxy := is == transferred && m.becomesProxy(k, to)
	if proxy && m.Has(UplinkDown|HostBroken|Outdated) { // a faulty gateway must not decrypt; without keys it only proxies
		m.transition(k, none, drop)
		return
	}
	next, do := is.afterHeard(now.Sub(since), m.Has(Stopping) || proxy)
	if do == askSuccessorToRetry {
		at := m.engine.RouteOf(k)
		request := keepaliveRequest{k[:], rowRoute{at.Addr, at.Local, at.Proxy}}
		_ = kindKeepaliveRequest.Send(m.mesh, mesh.GatewayID(to), request) // if it is lost, the device's next message triggers another
	} else if is == transferred && do == rehandshake {
		m.transferFailed(k)
	}
	m.transition(k, next, do)
}

// onKeepaliveRequest sends a keepalive to a device that still sends to its previous gateway. If the device has roamed since the
// transfer, it also starts a handshake at the new address.
func (m *Manager) onKeepaliveRequest(from mesh.GatewayID, r keepaliveRequest) error {
	k, at := cluster.Key(r.Device), r.Route
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ownershipOf(k) != active {
		return nil
	}
	m.engine.Keepalive(k)
	if own, _ := m.table.Own(k); own.Claimed && !own.Proxy.IsZero() && at.Endpoint.IsValid() && at.Endpoint != own.Endpoint {
		own.Endpoint, own.Local, own.Proxy = at.Endpoint, at.Local, cmp.Or(at.Proxy, cluster.GatewayID(from))
		m.initiate(own)
	}
	return nil
}
