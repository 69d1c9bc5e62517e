package core

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// Each event of the engine updates the device's row in the session table.
func TestRowAfter(t *testing.T) {
	self := gateway.ID{1}
	at := time.UnixMilli(1_000_000)
	addr := netip.MustParseAddrPort("192.0.2.9:4000")
	ts := vpn.Timestamp{1}
	event := func(k vpn.EventKind) vpn.Event {
		return vpn.Event{Kind: k, Device: model.Key{7}, Endpoint: addr, Received: ts, At: at}
	}
	own := placement.Session{
		Device:    model.Key{7},
		Gateway:   self,
		Endpoint:  netip.MustParseAddrPort("192.0.2.8:1"),
		Since:     at.Add(-time.Hour),
		Handshake: at.Add(-time.Minute),
	}
	const served, notServed = true, false

	// An initiation is no claim: another gateway's device stays there.
	for _, k := range []vpn.EventKind{vpn.Answered, vpn.Initiating} {
		s := rowAfter(self, placement.Session{}, notServed, event(k))
		if !s.Released {
			t.Errorf("%v claims another gateway's device", k)
		}
		if s.Received != ts || s.Handshake.IsZero() {
			t.Errorf("after %v, the row is %+v, want the timestamp and the time of the handshake", k, s)
		}
		s = rowAfter(self, own, served, event(k))
		if s.Released {
			t.Errorf("%v releases this gateway's device", k)
		}
		if s.Endpoint != own.Endpoint {
			t.Errorf("%v moves the endpoint to %v, want %v", k, s.Endpoint, own.Endpoint)
		}
	}

	s := rowAfter(self, own, notServed, event(vpn.Confirmed))
	if s.Released {
		t.Error("the row of a device that came back is released")
	}
	if s.Endpoint != addr {
		t.Errorf("a device that came back has the endpoint %v, want %v", s.Endpoint, addr)
	}
	wantTimes := func(when string, s placement.Session, since, handshake time.Time) {
		t.Helper()
		if s.Since != since || s.Handshake != handshake {
			t.Errorf("%s, Since and Handshake = %v, %v; want %v, %v", when, s.Since, s.Handshake, since, handshake)
		}
	}
	wantTimes("after the device came back", s, at, at)
	wantTimes("after a rekey", rowAfter(self, own, served, event(vpn.Confirmed)), own.Since, at)

	s = rowAfter(self, own, served, event(vpn.Roamed))
	if s.Endpoint != addr {
		t.Errorf("a device that has roamed has the endpoint %v, want %v", s.Endpoint, addr)
	}
	wantTimes("after roaming", s, own.Since, own.Handshake)

	if s := rowAfter(self, own, served, event(vpn.Ended)); !s.Released {
		t.Error("the row of an ended session is not released")
	}
}
