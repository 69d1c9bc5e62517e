package session

import (
	"slices"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Packets for a device wait until its successor has answered, keep their order, and are bounded.
func TestForwarder(t *testing.T) {
	k, f := model.Key{1}, new(forwarder)
	var sent []byte
	send := func(to gateway.ID, _ model.Key, packet []byte) {
		if to != (gateway.ID{2}) {
			t.Errorf("sent to %v", to)
		}
		sent = append(sent, packet[0])
	}
	f.forward(k, []byte{9}, send) // not transferred
	f.hold(k)
	p := []byte{1}
	f.forward(k, p, send)
	p[0] = 8 // its caller's again
	f.forward(k, []byte{2}, send)
	f.start(k, gateway.ID{2}, send)
	f.forward(k, []byte{3}, send)
	if !slices.Equal(sent, []byte{1, 2, 3}) || len(f.stop(k)) != 0 {
		t.Errorf("sent %v", sent)
	}
	f.hold(k)
	for range 2 * maxHeldPackets {
		f.forward(k, make([]byte, 1000), send)
	}
	if n := len(f.stop(k)); n != maxHeldPackets || f.bytes != 0 {
		t.Errorf("%d packets waited, %d bytes are left", n, f.bytes)
	}
}
