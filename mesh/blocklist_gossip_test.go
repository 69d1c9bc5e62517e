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
		blocked: map[gateway.ID]struct{}{}, peers: map[gateway.ID]*peer{}, pruneNames: make(chan string, 64),
		gossipNodes: map[string]gossipNode{},
	}
	id := gateway.IDOf(key.Public().(ed25519.PublicKey))
	filter := aliveFilter{m}
	alive := &memberlist.Node{Name: nodeName(id, 7)}
	if err := filter.NotifyAlive(alive); err != nil || m.peer(id) == nil {
		t.Errorf("before: %v", err)
	}
	m.gossipNodes[alive.Name] = gossipNode{id, 7, gossipAlive}
	m.Block(id)
	if err := filter.NotifyAlive(alive); err == nil || m.peer(id) != nil {
		t.Errorf("after: %v", err)
	}
	if err := filter.NotifyAlive(&memberlist.Node{Name: nodeName(id, 8)}); err == nil {
		t.Error("another process of it is let in")
	}
	select {
	case name := <-m.pruneNames:
		if name != alive.Name {
			t.Errorf("serf is to forget %s", name)
		}
	default:
		t.Error("serf is not told to forget it")
	}
}
