package session

import (
	"slices"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Packets for a device wait until its successor has answered, and keep their order.
func TestForwarder(t *testing.T) {
	var f forwarder
	device := model.Key{1}
	successor := gateway.ID{2}
	var sent []byte // the first byte of each packet
	send := func(to gateway.ID, _ model.Key, packet []byte) {
		if to != successor {
			t.Errorf("a packet was sent to %v, want %v", to, successor)
		}
		sent = append(sent, packet[0])
	}
	f.forward(device, []byte{9}, send) // dropped, because no transfer has begun
	f.hold(device)
	buffer := []byte{1}
	f.forward(device, buffer, send)
	buffer[0] = 8 // the caller reuses its buffer
	f.forward(device, []byte{2}, send)
	f.start(device, successor, send)
	f.forward(device, []byte{3}, send)
	if want := []byte{1, 2, 3}; !slices.Equal(sent, want) {
		t.Errorf("the packets %v were sent, want %v", sent, want)
	}
	if held := f.stop(device); len(held) != 0 {
		t.Errorf("stop returns %d held packets, want none", len(held))
	}

	// The number of waiting packets is bounded.
	f.hold(device)
	for range 2 * maxHeldPackets {
		f.forward(device, make([]byte, 1000), send)
	}
	if held := f.stop(device); len(held) != maxHeldPackets {
		t.Errorf("stop returns %d held packets, want %d", len(held), maxHeldPackets)
	}
	if f.bytes != 0 {
		t.Errorf("after stop, %d bytes count as held, want 0", f.bytes)
	}
}
