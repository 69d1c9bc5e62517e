package cluster

import (
	"bytes"
	"context"
	"testing"
)

// Timestamps survive a restart, only grow, and are removed with their device.
func TestSaveTimestamps(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), Node: testNode(0), Log: quiet}
	s, stop := start(t, cfg)
	withPool(t, s, "10.0.0.0/24")
	ctx := context.Background()
	add(t, s, "d0", testKey(0))
	add(t, s, "d1", testKey(1))
	digest := s.Digest()
	check(t, s.SaveTimestamps(ctx, map[Key]Received{testKey(0): taiOf(5), testKey(1): taiOf(6), testKey(2): taiOf(7)}))
	check(t, s.SaveTimestamps(ctx, map[Key]Received{testKey(0): taiOf(4)}))
	check(t, s.SaveTimestamps(ctx, nil))
	if !bytes.Equal(digest, s.Digest()) {
		t.Error("clocks are replicated")
	}
	stop()
	s = open(t, cfg)
	want := func(device int, n byte) {
		t.Helper()
		if a, _ := s.Access(testKey(device)); a.Received != taiOf(n) {
			t.Errorf("device %d: %x, want %d", device, a.Received, n)
		}
	}
	want(0, 5)
	want(1, 6)
	want(2, 0) // never added
	if s.LastSeen(testKey(0)).IsZero() || !s.LastSeen(testKey(2)).IsZero() {
		t.Errorf("after a restart, last seen at %v and %v", s.LastSeen(testKey(0)), s.LastSeen(testKey(2)))
	}
	check(t, s.RemoveDevice(ctx, testKey(1)))
	want(1, 0)
	want(0, 5)
	if before := s.Now(); s.Now().Before(before) {
		t.Error("time goes back")
	}
}

// taiOf returns a TAI64N that ends with n.
func taiOf(n byte) (b Received) {
	b.Timestamp[11] = n
	return b
}

func TestTimestampOfEarlierVersion(t *testing.T) {
	want := taiOf(5)
	if got := decodeReceived(want.Timestamp[:]); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}
