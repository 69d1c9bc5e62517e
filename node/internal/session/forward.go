package session

import (
	"errors"
	"slices"
	"sync"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/keyed"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

// Limits on the packets that are buffered until a successor has acknowledged the transfer.
const (
	maxHeldPackets = 64      // maximum packets per device
	maxHeldBytes   = 4 << 20 // maximum bytes for all devices together
)

// forwarder sends packets for transferred devices to their successors. The zero value is ready to use.
type forwarder struct {
	mu      sync.Mutex // guards the fields below, and keeps packets in order
	devices keyed.Map[model.Key, *forwardedDevice]
	bytes   int // total size of the buffered packets
}

type forwardedDevice struct {
	to      gateway.ID // zero until the successor acknowledges; packets are buffered until then
	packets [][]byte   // buffered
}

// hold starts buffering packets for a device.
func (f *forwarder) hold(k model.Key) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.devices.Get(k) == nil {
		f.devices.Put(k, &forwardedDevice{})
	}
}

// start sends a device's buffered packets to its successor, and forwards all later ones.
func (f *forwarder) start(k model.Key, to gateway.ID, send func(gateway.ID, model.Key, []byte)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices.Get(k)
	if d == nil {
		return
	}
	d.to = to
	for _, packet := range f.takeHeld(d) {
		send(to, k, packet)
	}
}

// stop ends forwarding for a device and returns its buffered packets.
func (f *forwarder) stop(k model.Key) [][]byte {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices.Get(k)
	if d == nil {
		return nil
	}
	f.devices.Delete(k)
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
func (f *forwarder) forward(k model.Key, packet []byte, send func(gateway.ID, model.Key, []byte)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices.Get(k)
	switch {
	case d == nil:
	case !d.to.IsZero():
		send(d.to, k, packet)
	case len(d.packets) < maxHeldPackets && f.bytes+len(packet) <= maxHeldBytes:
		d.packets = append(d.packets, slices.Clone(packet))
		f.bytes += len(packet)
	}
}

// Forward is the engine's [vpn.ForwardFunc]. It handles packets for devices to which this gateway no longer sends. It
// does not block.
func (m *Manager) Forward(k vpn.Key, packet []byte) { m.forwarder.forward(k, packet, m.sendPacket) }

// sendPacket sends a packet to the gateway that serves the packet's device. Like a router, it drops the packet if the
// queue is full.
func (m *Manager) sendPacket(to gateway.ID, k model.Key, packet []byte) {
	b := append(make([]byte, 0, len(k)+len(packet)), k[:]...)
	_ = kindPacket.Send(m.mesh, to, append(b, packet...))
}

// onPacket sends a forwarded packet to its device.
func (m *Manager) onPacket(from gateway.ID, payload []byte) error {
	var k model.Key
	if len(payload) <= len(k) {
		return errors.New("not a packet")
	}
	copy(k[:], payload)
	m.engine.DeliverFrom(from, k, payload[len(k):])
	return nil
}

func (m *Manager) endForward(e core.EndForward) {
	if held := m.forwarder.stop(e.Device); e.Deliver {
		for _, packet := range held {
			m.engine.Deliver(e.Device, packet)
		}
	}
}
