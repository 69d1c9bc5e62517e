package session

import (
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

func TestPlanFailover(t *testing.T) {
	self, b, dead := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	alive := []placement.Candidate{{Node: self, Capacity: 100}, {Node: b, Capacity: 100}}
	now := time.Unix(100, 0)
	var sessions []placement.Session
	for i := range 200 {
		sessions = append(sessions, placement.Session{Device: cluster.Key{byte(i), 1}, Owner: dead})
	}
	at := func(me gateway.ID) map[cluster.Key]time.Time {
		out := map[cluster.Key]time.Time{}
		successors := func(s placement.Session) []gateway.ID { return placement.Successors(s.Device, dead, alive) }
		for _, d := range planFailover(me, sessions, successors, now) {
			out[d.session.Device] = d.at
		}
		return out
	}
	mine, theirs := at(self), at(b)
	first := 0
	for _, s := range sessions {
		m, ok1 := mine[s.Device]
		o, ok2 := theirs[s.Device]
		if !ok1 || !ok2 || m.Equal(o) || m.Add(o.Sub(now)) != now.Add(rankDelay) {
			t.Fatalf("device %x: %v here and %v there, want one at once and one after %v", s.Device[:2], m, o, rankDelay)
		}
		if m.Equal(now) {
			first++
		}
	}
	if first < 60 || first > 140 {
		t.Errorf("%d of 200 devices fall to the first of two equal successors", first)
	}
}

// A device restarts and gets another port. Its gateway answers the initiation, which this gateway passed on, and dies
// before it tells anybody.
func TestFailoverOfAnsweredDevice(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	self, dead, device := gateway.ID{1}, gateway.ID{2}, cluster.Key{9}
	store, err := cluster.Open(cluster.Config{Node: self, Log: log})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	m := newTestManager(t, self, store, log)
	defer m.engine.Close()

	before, after := netip.MustParseAddrPort("10.1.0.1:4000"), netip.MustParseAddrPort("10.1.0.1:5000")
	theirs := placement.NewTable(dead, 1, log)
	theirs.Confirm(placement.Session{
		Device: device, Endpoint: before, Since: time.Now(), Handshake: time.Now(), Received: [12]byte{7}, Index: 3,
	}, 1)
	for part, err := range theirs.Delta(nil) {
		if err != nil {
			t.Fatal(err)
		}
		if _, err := m.table.Merge(part); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := m.engine.Import(export(m.engine.Incarnation(), device, 3, 1, before)); err != nil {
		t.Fatal(err)
	}
	row, owned := m.table.Owner(device)
	request := handshakeRequest{
		device: device, from: after, now: time.Now(), owner: row, owned: owned, accepts: func(gateway.ID) bool { return true },
	}
	never := func(int, *rand.Rand) (gateway.ID, bool) { t.Error("not passed to the owner"); return self, true }
	if d := m.steering.decide(request, never); d.gateway != dead {
		t.Fatalf("passed to %v, want its owner", d.gateway)
	}

	m.peers.Observe(mesh.Event{Kind: mesh.Up, Member: mesh.Member{ID: dead, Key: []byte{1}, Status: mesh.Alive}})
	m.startFailover(dead, time.Now())
	if _, ok := m.table.Own(device); ok || len(m.ownership) > 0 {
		t.Fatal("taken over from a gateway that has come back")
	}
	m.peers.Observe(mesh.Event{Kind: mesh.Down, Member: mesh.Member{ID: dead, Key: []byte{1}, Status: mesh.Failed}})
	if planned := m.startFailover(dead, time.Now()); len(planned) != 0 {
		t.Errorf("planned %v, too: that would lead to the old endpoint", planned)
	}
	own, _ := m.table.Own(device)
	if own.Endpoint != after || !own.Handshake.Equal(row.Handshake) || own.Received != row.Received || own.Index != row.Index {
		t.Errorf("claimed %+v, want %+v at %v", own, row, after)
	}
}
