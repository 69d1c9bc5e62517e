package mesh

import (
	"bytes"
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

func TestNeighborListDelaysOnlyAdditions(t *testing.T) {
	m, now := &Mesh{peers: map[gateway.ID]*peer{}}, time.Now()
	add := func(id byte) {
		m.peers[gateway.ID{id}] = &peer{link: &link{}, lastHeard: now}
	}
	want := func(when string, heard, refused []gateway.ID) {
		t.Helper()
		m.updateNeighbors(now)
		if frame := encode(kindNeighbors, neighbors{joinIDs(heard), joinIDs(refused)}); !bytes.Equal(m.neighbors.frame, frame) {
			t.Errorf("%s: frame %x, want %x", when, m.neighbors.frame, frame)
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
	want("connection refused", []gateway.ID{{2}, {3}}, []gateway.ID{{1}})
	delete(m.peers, gateway.ID{2})
	want("peer forgotten", []gateway.ID{{3}}, []gateway.ID{{1}})
	now = now.Add(MinSuspectAfter)
	want("peer silent", nil, []gateway.ID{{1}})
}
