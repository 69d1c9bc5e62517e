package session

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

func TestOwnership(t *testing.T) {
	self, other := gateway.ID{1}, gateway.ID{2}
	claim := placement.Session{Owner: other, Epoch: 9, Claimed: true}
	confirmation := placement.Session{Owner: other, Epoch: 9}
	released := placement.Session{Owner: other, Epoch: 9, Released: true}
	ours := placement.Session{Owner: self, Epoch: 9}
	for _, c := range []struct {
		name string
		is   ownership
		row  placement.Session
		next ownership
		do   action
	}{
		{"nothing of ours, claimed", none, claim, none, noAction},
		{"nothing of ours, confirmed", none, confirmation, none, noAction},
		{"a handshake is given up for a claim", initiating, claim, none, drop},
		{"a handshake is given up for a confirmation", initiating, confirmation, none, drop},
		{"a handshake goes on", initiating, released, initiating, noAction},
		{"a claim pauses", active, claim, passive, pause},
		{"a claim pauses once", passive, claim, passive, noAction},
		{"a confirmation ends it", active, confirmation, none, drop},
		{"a confirmation ends it, claimed before", passive, confirmation, none, drop},
		{"a confirmation ends what was transferred", transferred, confirmation, none, drop},
		{"the successor claims what was transferred to it", transferred, claim, transferred, noAction},
		{"the claimant lets go", passive, released, active, rehandshake},
		{"the claimant is no more", passive, ours, active, rehandshake},
		{"a stale release", active, released, active, noAction},
		{"ours", active, ours, active, noAction},
	} {
		if next, m := c.is.afterRow(self, c.row, true); next != c.next || m != c.do {
			t.Errorf("%s: ownership %d, action %d, want %d, %d", c.name, next, m, c.next, c.do)
		}
	}
	if next, m := passive.afterRow(self, placement.Session{}, false); next != active || m != rehandshake {
		t.Errorf("all rows gone: %d, %d", next, m)
	}
	for _, c := range []struct {
		is             ownership
		imported, want bool
	}{{active, true, true}, {passive, true, false}, {passive, false, true}, {initiating, false, true}, {transferred, true, false}} {
		if c.is.confirmedBy(c.imported) != c.want {
			t.Errorf("ownership %d, imported %v: want %v", c.is, c.imported, c.want)
		}
	}
	for _, c := range []struct {
		is       ownership
		since    time.Duration
		stopping bool
		want     action
	}{
		{none, 0, false, noAction},
		{initiating, 0, false, noAction},
		{active, 0, false, noAction},
		{passive, 0, false, rehandshake},
		{passive, 0, true, noAction},
		{transferred, 0, false, askSuccessorToRetry},
		{transferred, successorGrace, false, rehandshake},
		{transferred, time.Minute, true, askSuccessorToRetry},
	} {
		if _, m := c.is.afterHeard(c.since, c.stopping); m != c.want {
			t.Errorf("heard with ownership %d, transferred for %v, stopping %v: action %d, want %d", c.is, c.since, c.stopping, m, c.want)
		}
	}
}

func TestRowAfter(t *testing.T) {
	self, other := gateway.ID{1}, gateway.ID{2}
	at := time.UnixMilli(1_000_000)
	addr := netip.MustParseAddrPort("192.0.2.9:4000")
	ts := vpn.Timestamp{1}
	event := func(k vpn.EventKind) vpn.Event {
		return vpn.Event{Kind: k, Device: cluster.Key{7}, Endpoint: addr, Received: ts, At: at}
	}
	own := placement.Session{Device: cluster.Key{7}, Owner: self, Endpoint: netip.MustParseAddrPort("192.0.2.8:1"), Since: at.Add(-time.Hour), Handshake: at.Add(-time.Minute)}
	theirs := placement.Session{Device: cluster.Key{7}, Owner: other}

	// An initiation is no claim: another gateway's device stays with it.
	for _, k := range []vpn.EventKind{vpn.Answered, vpn.Initiating} {
		if s, ok := rowAfter(self, placement.Session{}, theirs, true, event(k)); !ok || !s.Released || s.Received != ts || s.Handshake.IsZero() {
			t.Errorf("%v of another's device: %+v, %v", k, s, ok)
		}
		if s, _ := rowAfter(self, placement.Session{}, placement.Session{}, false, event(k)); !s.Released {
			t.Errorf("%v of nobody's device is a claim: %+v", k, s)
		}
		if s, _ := rowAfter(self, own, own, true, event(k)); s.Released || s.Endpoint != own.Endpoint {
			t.Errorf("%v of our own device: %+v", k, s)
		}
	}
	if s, _ := rowAfter(self, own, theirs, true, event(vpn.Confirmed)); s.Released || s.Endpoint != addr || s.Since != at || s.Handshake != at {
		t.Errorf("a device that came back: %+v", s)
	}
	if s, _ := rowAfter(self, own, own, true, event(vpn.Confirmed)); s.Since != own.Since || s.Handshake != at {
		t.Errorf("a rekey: %+v", s)
	}
	if s, ok := rowAfter(self, own, own, true, event(vpn.Roamed)); !ok || s.Endpoint != addr || s.Handshake != own.Handshake {
		t.Errorf("roamed: %+v", s)
	}
	if _, ok := rowAfter(self, own, theirs, true, event(vpn.Roamed)); ok {
		t.Error("another's device roamed here")
	}
	if s, _ := rowAfter(self, own, own, true, event(vpn.Ended)); !s.Released {
		t.Errorf("gone: %+v", s)
	}
}
