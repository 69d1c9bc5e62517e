package session

import (
	"net/netip"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

func TestEndpointIndex(t *testing.T) {
	k, other := cluster.Key{1}, cluster.Key{2}
	at, later := netip.MustParseAddrPort("192.0.2.1:1"), netip.MustParseAddrPort("192.0.2.2:2")
	l := newEndpointIndex()
	is := func(what string, at netip.AddrPort, want cluster.Key, wantTaken bool) {
		t.Helper()
		if got, taken, ok := l.device(at); !ok || got != want || taken != wantTaken || len(l.byEndpoint) != len(l.byDevice) {
			t.Fatalf("%s: %v, %v, %v at %v", what, got, taken, ok, at)
		}
	}
	l.put(k, at, true)
	is("taken over", at, k, true)
	l.onEvent(vpn.Event{Kind: vpn.Initiating, Device: k, Endpoint: later})
	is("sent to", at, k, true)
	l.onEvent(vpn.Event{Kind: vpn.Roamed, Device: k, Endpoint: later})
	is("moved", later, k, true)
	if _, _, ok := l.device(at); ok {
		t.Fatal("still where it was")
	}
	l.onEvent(vpn.Event{Kind: vpn.Confirmed, Device: k, Endpoint: later})
	is("has new keys", later, k, false)
	l.onEvent(vpn.Event{Kind: vpn.Confirmed, Imported: true, Device: other, Endpoint: later}) // behind one NAT, one after the other
	is("another device", later, other, true)
	l.onEvent(vpn.Event{Kind: vpn.Ended, Device: k})
	is("another device", later, other, true)
	l.onEvent(vpn.Event{Kind: vpn.Ended, Device: other})
	if len(l.byEndpoint)+len(l.byDevice) != 0 {
		t.Fatalf("left over: %v, %v", l.byEndpoint, l.byDevice)
	}
}

func TestMisroutedIsBounded(t *testing.T) {
	s, now := newMisroutedQueue(), time.Unix(1000, 0)
	if !s.mayInitiate(cluster.Key{1}, 0, now) || s.mayInitiate(cluster.Key{1}, 0, now.Add(misroutedInterval-1)) || !s.mayInitiate(cluster.Key{1}, 0, now.Add(misroutedInterval)) {
		t.Error("handshakes with a device start more often than every 5 s, or not at all")
	}
	for i := range 2 * maxInitiated {
		s.mayInitiate(cluster.Key{2, byte(i), byte(i >> 8), byte(i >> 16)}, 0, now)
	}
	if len(s.initiated) > maxInitiated {
		t.Errorf("%d devices are remembered", len(s.initiated))
	}
	doubtful := now.Add(3 * misroutedInterval)
	if s := newMisroutedQueue(); s.mayInitiate(cluster.Key{4}, uncertainPause, now) || s.mayInitiate(cluster.Key{4}, uncertainPause, now.Add(uncertainPause-1)) ||
		!s.mayInitiate(cluster.Key{4}, uncertainPause, now.Add(uncertainPause)) || s.mayInitiate(cluster.Key{4}, uncertainPause, doubtful) {
		t.Error("during a partition one misrouted message starts a handshake, or two do not")
	}
	if !s.mayInitiate(cluster.Key{3}, 0, now.Add(2*misroutedInterval)) {
		t.Error("full for ever")
	}
	for range 2 * misroutedQueueSize {
		s.put(1, vpn.Route{}, []byte{4})
	}
	if len(s.queue) != misroutedQueueSize {
		t.Errorf("%d messages wait", len(s.queue))
	}
}

func FuzzDecodeDatagram(f *testing.F) {
	m := make([]byte, 32)
	m[0] = 4
	b, err := cbor.Marshal(datagram{From: netip.MustParseAddrPort("192.0.2.1:9"), Message: m})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		d, err := mesh.Decode[datagram](b)
		if err == nil && (len(d.Message) < 32 || !d.From.IsValid()) {
			t.Fatalf("%+v", d)
		}
	})
}
