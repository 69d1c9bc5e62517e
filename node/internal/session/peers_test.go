package session

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

func TestClockSkew(t *testing.T) {
	const ahead, rtt = 250 * time.Millisecond, 20 * time.Millisecond
	now := time.Unix(1_700_000_000, 0)
	var s clockSkew
	if _, known := s.offset(); known {
		t.Error("known before the first heartbeat")
	}
	s.observe(0, now, rtt) // a report without a clock
	if _, known := s.offset(); known {
		t.Error("known of one that does not say")
	}
	for i := range 10 * skewWindow {
		now = now.Add(200 * time.Millisecond)
		delay := rtt / 2
		if i%3 > 0 {
			delay += time.Duration(i%50) * time.Millisecond // it waited on its way
		}
		s.observe(now.Add(ahead-delay).UnixMicro(), now, rtt)
		if d, known := s.offset(); !known || (i > 3 && d != ahead) {
			t.Fatalf("after %d: %v", i, d)
		}
	}
	for range 2*skewWindow + 1 { // its clock is set
		now = now.Add(200 * time.Millisecond)
		s.observe(now.Add(-time.Second-rtt/2).UnixMicro(), now, rtt)
	}
	if d, _ := s.offset(); d != -time.Second {
		t.Errorf("after it was set: %v", d)
	}
}

func TestRenewUnwatched(t *testing.T) {
	p, now := newPeers(), time.Now()
	unwatched, watched := mesh.Member{ID: gateway.ID{1}, Unwatched: true}, mesh.Member{ID: gateway.ID{2}}
	report := func(m mesh.Member, ahead time.Duration) {
		m.Heartbeat = loadReport{Clock: now.Add(ahead).UnixMicro()}.encode()
		p.onMeshEvent(mesh.Event{Kind: mesh.Heartbeat, Member: m}, now)
	}
	members := []mesh.Member{unwatched, watched}
	for _, m := range members {
		p.onMeshEvent(mesh.Event{Kind: mesh.Up, Member: m}, now)
		report(m, time.Minute)
	}
	for range 2 { // two polls, after the peer's clock was corrected
		report(unwatched, 0)
		for range skewWindow {
			now = now.Add(200 * time.Millisecond)
			p.renewUnwatched(members, now)
		}
	}
	for _, l := range p.peerLoads(now) {
		if current, want := l.Age == 0, l.Node == unwatched.ID; current != want {
			t.Errorf("report of %v is %v old, want current: %v", l.Node, l.Age, want)
		}
	}
	report(unwatched, 0)
	if lead := p.leads[unwatched.ID]; lead > time.Second {
		t.Errorf("the corrected clock still seems %v ahead", lead)
	}
}

func TestPartitionSuspected(t *testing.T) {
	p, id := newPeers(), gateway.ID{2}
	for _, step := range []struct {
		kind mesh.EventKind
		want bool
	}{
		{mesh.Up, false},
		{mesh.Synced, false},
		{mesh.Down, true},
		{mesh.Up, true}, // it has not told yet what it did
		{mesh.Synced, false},
		{mesh.Down, true},
		{mesh.Left, false},
	} {
		p.onMeshEvent(mesh.Event{Kind: step.kind, Member: mesh.Member{ID: id}}, time.Now())
		if got := p.partitionSuspected(); got != step.want {
			t.Errorf("in doubt after %v: %v", step.kind, got)
		}
	}
}
