package mesh

import (
	"slices"
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

func TestNeighborListDelaysOnlyAdditions(t *testing.T) {
	m := &Mesh{peers: map[gateway.ID]*peer{}}
	now := time.Now()
	add := func(id byte) {
		m.peers[gateway.ID{id}] = &peer{link: &link{mesh: m}, lastHeard: now}
	}
	var sent neighborList
	receiver := &link{mesh: &Mesh{peers: map[gateway.ID]*peer{}}}
	want := func(when string, heard, refused []gateway.ID) {
		t.Helper()
		m.updateNeighbors(now)
		if err := receiver.mesh.onNeighbors(receiver, body(m.neighbors.frameAfter(sent))); err != nil {
			t.Fatal(err)
		}
		sent = m.neighbors
		if !slices.Equal(receiver.neighbors, heard) {
			t.Errorf("%s: the peer has the neighbors %v, want %v", when, receiver.neighbors, heard)
		}
		if !slices.Equal(sent.refused, refused) {
			t.Errorf("%s: refused are %v, want %v", when, sent.refused, refused)
		}
	}
	add(1)
	want("first addition", []gateway.ID{{1}}, nil)
	add(2)
	add(3)
	want("further additions", []gateway.ID{{1}}, nil)
	now = now.Add(HeartbeatInterval)
	want("after the interval", []gateway.ID{{1}, {2}, {3}}, nil)
	m.peers[gateway.ID{1}].link = nil
	want("link closed", []gateway.ID{{2}, {3}}, nil)
	m.peers[gateway.ID{1}].hostRefused = true
	want("connection refused", []gateway.ID{{2}, {3}}, nil)
	m.peers[gateway.ID{1}].down = true
	want("declared down", []gateway.ID{{2}, {3}}, []gateway.ID{{1}})
	delete(m.peers, gateway.ID{2})
	want("peer forgotten", []gateway.ID{{3}}, []gateway.ID{{1}})
	now = now.Add(MinSuspectAfter)
	want("peer silent", nil, []gateway.ID{{1}})
}
