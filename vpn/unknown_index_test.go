package vpn

import (
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
)

// TestInjectedMessageKeepsTheAddress opens what another gateway has seen come from elsewhere.
func TestInjectedMessageKeepsTheAddress(t *testing.T) {
	elsewhere := netip.MustParseAddrPort("203.0.113.1:4500")
	e := idle(t)
	p, far := live(t, e, netip.MustParseAddr("10.0.0.9"))
	sent := new([]sentMessage)
	e.cfg.Bind = captureBind{e.cfg.Bind, sent}
	e.InjectTransport(sealed(t, far, ""), deviceAddr, nil)
	if at := p.endpoint.Load(); at.addr != deviceAddr || len(*sent) != 0 {
		t.Errorf("at %v, sent %v", at.addr, *sent)
	}
	e.InjectTransport(sealed(t, far, ""), elsewhere, nil)
	back := []sentMessage{{deviceAddr, 7, typeTransport}}
	if at := p.endpoint.Load(); at.addr != deviceAddr || !slices.Equal(*sent, back) {
		t.Errorf("at %v, sent %v", at.addr, *sent)
	}
	if n := e.Stats().RxPackets; n != 2 {
		t.Errorf("%d opened", n)
	}
	e.receiveOne(sealed(t, far, ""), elsewhere)
	if at := p.endpoint.Load(); at.addr != elsewhere {
		t.Errorf("did not follow the device itself: %v", at.addr)
	}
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
			if n := confirmations(b); n != 0 || p.endpoint.Load().addr != deviceAddr {
				t.Errorf("%d confirmations at %v", n, p.endpoint.Load().addr)
			}
			for range 2 {
				b.receiveOne(sealed(t, far, ""), deviceAddr)
			}
			if n := confirmations(b); n != 1 {
				t.Errorf("%d confirmations", n)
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
