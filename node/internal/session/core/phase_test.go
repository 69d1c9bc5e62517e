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

func TestRowAfter(t *testing.T) {
	self := gateway.ID{1}
	at := time.UnixMilli(1_000_000)
	addr := netip.MustParseAddrPort("192.0.2.9:4000")
	ts := vpn.Timestamp{1}
	event := func(k vpn.EventKind) vpn.Event {
		return vpn.Event{Kind: k, Device: model.Key{7}, Endpoint: addr, Received: ts, At: at}
	}
	own := placement.Session{Device: model.Key{7}, Owner: self, Endpoint: netip.MustParseAddrPort("192.0.2.8:1"), Since: at.Add(-time.Hour), Handshake: at.Add(-time.Minute)}

	// An initiation is no claim: another gateway's device stays with it.
	for _, k := range []vpn.EventKind{vpn.Answered, vpn.Initiating} {
		if s := rowAfter(self, placement.Session{}, false, event(k)); !s.Released || s.Received != ts || s.Handshake.IsZero() {
			t.Errorf("%v of another's device: %+v", k, s)
		}
		if s := rowAfter(self, own, true, event(k)); s.Released || s.Endpoint != own.Endpoint {
			t.Errorf("%v of our own device: %+v", k, s)
		}
	}
	if s := rowAfter(self, own, false, event(vpn.Confirmed)); s.Released || s.Endpoint != addr || s.Since != at || s.Handshake != at {
		t.Errorf("a device that came back: %+v", s)
	}
	if s := rowAfter(self, own, true, event(vpn.Confirmed)); s.Since != own.Since || s.Handshake != at {
		t.Errorf("a rekey: %+v", s)
	}
	if s := rowAfter(self, own, true, event(vpn.Roamed)); s.Endpoint != addr || s.Handshake != own.Handshake {
		t.Errorf("roamed: %+v", s)
	}
	if s := rowAfter(self, own, true, event(vpn.Ended)); !s.Released {
		t.Errorf("gone: %+v", s)
	}
}
