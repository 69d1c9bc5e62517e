package core

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

func TestFence(t *testing.T) {
	t0 := time.Unix(1000, 0)
	var f Fence
	b, c := gateway.ID{2}, gateway.ID{3}
	now := 0 // milliseconds
	// after lets ms pass without a heartbeat, then one.
	after := func(ms int, alive ...gateway.ID) bool {
		now += ms
		at := t0.Add(time.Duration(now) * time.Millisecond)
		until := f.Heartbeat(at, alive)
		if !until.IsZero() && until != at.Add(FenceLease) {
			t.Fatalf("the lease ends %v after the heartbeat", until.Sub(at))
		}
		return !until.IsZero()
	}

	if !after(0, b, c) || !after(200, b, c) || !after(500, b, c) {
		t.Fatal("closed although the heartbeats are in time")
	}
	// Late by more than the lease: others may have taken its devices, and
	// what they wrote of it is read first.
	if after(600, b, c) {
		t.Fatal("open at once after the lease ran out")
	}
	if !after(200, b, c) {
		t.Fatal("closed one heartbeat later")
	}
	// Frozen for 30 s: closed until both peers have synced.
	if after(30000, b, c) {
		t.Fatal("open at once after the host was frozen")
	}
	f.PeerSynced(b)
	if after(200, b, c) {
		t.Fatal("open before the second peer has synced")
	}
	f.PeerSynced(c)
	if !after(200, b, c) {
		t.Fatal("closed although all peers have synced")
	}
	// Frozen again, and a peer does not come.
	if after(30000, b) {
		t.Fatal("open at once after the host was frozen")
	}
	for range 14 {
		if after(200, b) {
			t.Fatal("open before the peer has synced")
		}
	}
	if !after(200, b) {
		t.Fatal("it waits for ever for a peer that does not sync")
	}
	// Alone there is nobody who could have taken anything.
	if !after(30000) {
		t.Fatal("closed after a gap although there are no peers")
	}
}
