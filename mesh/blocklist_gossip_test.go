package mesh

import (
	"crypto/ed25519"
	"testing"

	"github.com/hashicorp/memberlist"

	"gatemesh/internal/gateway"
)

// serf cannot bring back a blocked member, whichever of its processes it reports.
func TestBlockedInGossip(t *testing.T) {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	m := &Mesh{
		blocked:     map[gateway.ID]struct{}{},
		peers:       map[gateway.ID]*peer{},
		pruneNames:  make(chan string, 64),
		gossipNodes: map[string]gossipNode{},
	}
	id := gateway.IDOf(key.Public().(ed25519.PublicKey))
	filter := aliveFilter{m}
	alive := &memberlist.Node{Name: nodeName(id, 7)}
	if err := filter.NotifyAlive(alive); err != nil {
		t.Errorf("before Block, NotifyAlive() = %v, want nil", err)
	}
	if m.peer(id) == nil {
		t.Error("before Block, peer() = nil, want an entry")
	}

	m.gossipNodes[alive.Name] = gossipNode{id, 7, gossipAlive}
	m.Block(id)
	if err := filter.NotifyAlive(alive); err == nil {
		t.Error("after Block, NotifyAlive() = nil, want an error")
	}
	if m.peer(id) != nil {
		t.Error("after Block, peer() returns an entry, want nil")
	}
	if err := filter.NotifyAlive(&memberlist.Node{Name: nodeName(id, 8)}); err == nil {
		t.Error("NotifyAlive(another process of the blocked member) = nil, want an error")
	}
	select {
	case name := <-m.pruneNames:
		if name != alive.Name {
			t.Errorf("serf is told to forget %s, want %s", name, alive.Name)
		}
	default:
		t.Error("serf is not told to forget the blocked member")
	}
}
