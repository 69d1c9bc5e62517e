package vpn

import (
	"net/netip"
	"testing"
	"testing/synctest"
)

func wantEndpoint(t *testing.T, when string, p *peer, want netip.AddrPort) {
	t.Helper()
	if got := p.endpoint.Load().addr; got != want {
		t.Errorf("%s: the endpoint is %v, want %v", when, got, want)
	}
}

// TestInjectedMessageKeepsTheAddress opens what another gateway has seen come from elsewhere.
func TestInjectedMessageKeepsTheAddress(t *testing.T) {
	elsewhere := netip.MustParseAddrPort("203.0.113.1:4500")
	e := newStoppedEngine(t)
	p, far := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	sent := new([]sentMessage)
	e.cfg.Bind = captureBind{e.cfg.Bind, sent}
	e.InjectTransport(sealed(t, far, ""), deviceAddr, nil)
	wantEndpoint(t, "after a message from the known address", p, deviceAddr)
	wantSent(t, "after a message from the known address", sent)
	e.InjectTransport(sealed(t, far, ""), elsewhere, nil)
	wantEndpoint(t, "after a message from elsewhere", p, deviceAddr)
	wantSent(t, "after a message from elsewhere", sent, transportTo(deviceAddr, 7))
	e.WantCounters(t, "after both messages", Counters{"RxPackets": 2})
	e.receiveOne(sealed(t, far, ""), elsewhere)
	wantEndpoint(t, "after a message at the own socket", p, elsewhere)
}

// TestTakeoverIsConfirmedFromTheKnownAddress replays a message to the successor that the device has sent to its former
// gateway.
func TestTakeoverIsConfirmedFromTheKnownAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		elsewhere := netip.MustParseAddrPort("198.51.100.66:666")
		for _, relayed := range []bool{false, true} {
			b, p, far, _ := takenOver(t)
			if relayed {
				b.InjectTransport(sealed(t, far, ""), elsewhere, nil)
			} else {
				b.receiveOne(sealed(t, far, ""), elsewhere)
			}
			wantEndpoint(t, "after the replay", p, deviceAddr)
			if n := confirmations(b); n != 0 {
				t.Errorf("%d confirmations after the replay, want none", n)
			}
			for range 2 {
				b.receiveOne(sealed(t, far, ""), deviceAddr)
			}
			if n := confirmations(b); n != 1 {
				t.Errorf("%d confirmations after two messages of the device, want 1", n)
			}
		}
	})
}

// confirmations removes the queued Confirmed events and returns their number.
func confirmations(e *Engine) (n int) {
	for _, event := range e.events.take() {
		if event.Kind == Confirmed {
			n++
		}
	}
	return n
}
