package vpn_test

import (
	"bytes"
	"context"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

func (s *site) renew(o *site) error {
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	defer cancel()
	return s.RenewTrunk(ctx, o.id)
}

// wantSegments checks how many segments have arrived since the last call.
func (s *site) wantSegments(t *testing.T, when string, want int64) {
	t.Helper()
	time.Sleep(100 * time.Millisecond)
	if got := s.segments.Swap(0); got != want {
		t.Errorf("%s: %d segments arrived, want %d", when, got, want)
	}
}

// Segments pass between gateways that the mesh has given up, of which only one knows an address of the other.
func TestSegments(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.site(1), w.site(2)
		addrs := []netip.AddrPort{netip.MustParseAddrPort("192.0.2.99:1"), b.addr}
		a.SetTrunks(vpn.Trunk{ID: b.id, Key: b.public, Addrs: addrs, Secrets: a.secrets})
		b.SetTrunks(vpn.Trunk{ID: a.id, Key: a.public, Secrets: b.secrets})
		if err := a.renew(b); err != nil {
			t.Fatalf("RenewTrunk: %v", err)
		}
		if got, _ := a.TrunkPath(b.id); got != b.addr {
			t.Errorf("TrunkPath = %v, want %v", got, b.addr)
		}
		w.net.LimitSize(a.addr.Addr(), b.addr.Addr(), 1280-40-8)
		for range 400 { // longer than keys last
			a.SendSegment(b.id, make([]byte, vpn.MaxSegment))
			time.Sleep(time.Second)
			b.SendSegment(a.id, []byte{1})
		}
		b.wantSegments(t, "to b", 400)
		a.wantSegments(t, "to a", 400)
		if n := a.got.Load() + b.got.Load(); n > 0 {
			t.Errorf("%d segments reached a host, want none", n)
		}

		b.SetTrunks()
		a.SendSegment(b.id, []byte{1})
		b.wantSegments(t, "from a former member", 0)
		if err := a.renew(b); err == nil {
			t.Error("RenewTrunk of a former member succeeded")
		}
	})
}

func TestRenewTrunkNeedsBothDirections(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.twoSites()
		wantFlow(t, "before the cut", 10, 10*time.Millisecond, bothWays(a, b), 0, 4)
		w.net.CutOneWay(a.addr.Addr(), b.addr.Addr(), true)
		time.AfterFunc(10*time.Millisecond, func() {
			b.SendSegment(a.id, []byte{1})
			_ = b.renew(a)
		})
		if err := a.renew(b); err == nil {
			t.Error("RenewTrunk succeeded, although b receives nothing")
		}
		time.Sleep(2 * time.Second)
		before := a.TrunkStats(b.id).FallbackBytes
		a.SendSegment(b.id, make([]byte, 100))
		if n := a.TrunkStats(b.id).FallbackBytes - before; n > 0 {
			t.Errorf("%d bytes of a segment took the mesh fallback, want none", n)
		}
	})
}

// Bytes that look like a segment count as a segment only if they come from SendSegment.
func TestOnlyGatewaysSendSegments(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.twoSites()
		wantFlow(t, "at first", 10, 10*time.Millisecond, bothWays(a, b), 0, 4)
		marked := bytes.Repeat([]byte{3}, 48)
		asPacket := vpntest.Packet(a.lan, b.lan, 6, marked)
		a.tun.Inject(asPacket)
		a.tun.Inject(append([]byte{3}, asPacket[1:]...))
		a.tun.Inject(append(asPacket, marked...))
		b.wantSegments(t, "from a host", 0)
		b.FromFallback(a.id, [][]byte{marked})
		b.wantSegments(t, "from the mesh fallback", 0)

		private, public := vpntest.NewKey()
		w.enrol(vpn.Device{Key: public})
		device, err := vpntest.NewInitiator(private, w.public)
		if err != nil {
			t.Fatal(err)
		}
		initiation, handshake, err := device.Initiate(1, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		from := netip.MustParseAddrPort("203.0.113.9:1")
		var response atomic.Pointer[[]byte]
		w.net.Tap(func(d vpntest.Datagram) {
			if d.To == from && d.Type() == 2 {
				response.Store(&d.Payload)
			}
		})
		w.net.Send(from, b.addr, initiation)
		time.Sleep(50 * time.Millisecond)
		w.net.Send(from, b.addr, handshake.Finish(*response.Load()).Seal(nil, marked))
		b.wantSegments(t, "from a device", 0)
		if _, ok := b.session(public); !ok {
			t.Error("the device has no session, so its message was not opened")
		}
	})
}

func TestSegmentsThatAreDropped(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.twoSites()
		a.SendSegment(vpn.PartnerID{99}, []byte{1})
		a.SendSegment(b.id, []byte{1})
		b.wantSegments(t, "before the first handshake", 0)
		a.SendSegment(b.id, make([]byte, vpn.MaxSegment))
		b.wantSegments(t, "of the greatest size", 1)
		a.SendSegment(b.id, make([]byte, vpn.MaxSegment+1))
		b.wantSegments(t, "above the greatest size", 0)
	})
}

// A member's public name is resolved while RenewTrunk waits.
func TestRenewTrunkTriesNewAddress(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.site(1), w.site(2)
		a.SetTrunks(vpn.Trunk{ID: b.id, Key: b.public, Secrets: a.secrets})
		b.SetTrunks(vpn.Trunk{ID: a.id, Key: a.public, Secrets: b.secrets})
		time.AfterFunc(100*time.Millisecond, func() {
			a.SetTrunks(vpn.Trunk{ID: b.id, Key: b.public, Addrs: []netip.AddrPort{b.addr}, Secrets: a.secrets})
		})
		if err := a.renew(b); err != nil {
			t.Errorf("RenewTrunk = %v, want nil", err)
		}
	})
}

// An initiation that a gateway has never received is new to that gateway, whoever sends it. The answer must not move the trunk.
func TestLateTrunkInitiationMovesNothing(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.twoSites()
		w.net.Deafen(b.addr.Addr(), true)
		_ = a.renew(b) // fails
		missed := w.messages(a.addr.Addr(), 1)
		if len(missed) == 0 {
			t.Fatal("RenewTrunk sent no initiation")
		}
		w.net.Deafen(b.addr.Addr(), false)
		if err := b.renew(a); err != nil {
			t.Fatalf("RenewTrunk: %v", err)
		}
		time.Sleep(100 * time.Millisecond)
		for _, d := range missed {
			w.net.Send(netip.MustParseAddrPort("203.0.113.9:1"), d.To, d.Payload)
		}
		time.Sleep(100 * time.Millisecond)
		if got, _ := b.TrunkPath(a.id); got != a.addr {
			t.Errorf("TrunkPath after the late initiation = %v, want %v", got, a.addr)
		}
		a.SendSegment(b.id, []byte{1})
		b.wantSegments(t, "to b", 1)
		b.SendSegment(a.id, []byte{1})
		a.wantSegments(t, "to a", 1)
	})
}
