package mesh

import (
	"bytes"
	"testing"
	"time"
)

func TestNeighborListDelaysOnlyAdditions(t *testing.T) {
	m, now := &Mesh{peers: map[GatewayID]*peer{}}, time.Now()
	add := func(id byte) {
		m.peers[GatewayID{id}] = &peer{link: &link{}, lastHeard: now}
	}
	want := func(when string, heard, refused []GatewayID) {
		t.Helper()
		m.updateNeighbors(now)
		if frame := encode(kindNeighbors, neighbors{joinIDs(heard), joinIDs(refused)}); !bytes.Equal(m.neighbors.frame, frame) {
			t.Errorf("%s: frame %x, want %x", when, m.neighbors.frame, frame)
		}
	}
	add(1)
	want("first addition", []GatewayID{{1}}, nil)
	add(2)
	add(3)
	want("further additions", []GatewayID{{1}}, nil)
	now = now.Add(heartbeatInterval)
	want("after the interval", []GatewayID{{1}, {2}, {3}}, nil)
	m.peers[GatewayID{1}].link = nil
	want("link closed", []GatewayID{{2}, {3}}, nil)
	m.peers[GatewayID{1}].hostRefused = true
	want("connection refused", []GatewayID{{2}, {3}}, []GatewayID{{1}})
	delete(m.peers, GatewayID{2})
	want("peer forgotten", []GatewayID{{3}}, []GatewayID{{1}})
	now = now.Add(minSuspectAfter)
	want("peer silent", nil, []GatewayID{{1}})
}
