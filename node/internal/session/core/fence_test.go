package core

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

func TestFence(t *testing.T) {
	const ms = time.Millisecond
	const frozen = 30 * time.Second
	now := time.Unix(1000, 0)
	var f Fence
	b, c := gateway.ID{2}, gateway.ID{3}
	// heartbeatAfter lets a gap pass, and then sends a heartbeat.
	heartbeatAfter := func(gap time.Duration, alive ...gateway.ID) (open bool) {
		now = now.Add(gap)
		until := f.Heartbeat(now, alive)
		if !until.IsZero() && until != now.Add(FenceLease) {
			t.Fatalf("the lease ends %v after the heartbeat, want %v", until.Sub(now), FenceLease)
		}
		return !until.IsZero()
	}

	for _, gap := range []time.Duration{0, 200 * ms, 500 * ms} {
		if !heartbeatAfter(gap, b, c) {
			t.Fatalf("the fence is closed after a gap of only %v", gap)
		}
	}

	// The lease has run out. Other gateways may have taken the devices, so their claims are read first.
	if heartbeatAfter(600*ms, b, c) {
		t.Fatal("the fence is open at once after the lease ran out")
	}
	if !heartbeatAfter(200*ms, b, c) {
		t.Fatal("the fence is still closed one heartbeat later")
	}

	// After a freeze, the fence is closed until both peers have synced.
	if heartbeatAfter(frozen, b, c) {
		t.Fatal("the fence is open at once after the host was frozen")
	}
	f.PeerSynced(b)
	if heartbeatAfter(200*ms, b, c) {
		t.Fatal("the fence is open before the second peer has synced")
	}
	f.PeerSynced(c)
	if !heartbeatAfter(200*ms, b, c) {
		t.Fatal("the fence is closed although all peers have synced")
	}

	// A peer that does not sync delays the fence for 3 s, which is 15 heartbeats.
	if heartbeatAfter(frozen, b) {
		t.Fatal("the fence is open at once after the host was frozen")
	}
	for range 14 {
		if heartbeatAfter(200*ms, b) {
			t.Fatal("the fence is open before the peer has synced")
		}
	}
	if !heartbeatAfter(200*ms, b) {
		t.Fatal("the fence still waits after 3 s for a peer that does not sync")
	}

	// Without peers, nobody can have taken the devices.
	if !heartbeatAfter(frozen) {
		t.Fatal("the fence is closed after a gap although there are no peers")
	}
}
