package cluster

import (
	"context"
	"errors"
	"maps"
	"reflect"
	"slices"
	"testing"

	"gatemesh/cluster/crdt"
)

// soundAccess compares what Access has kept with the database. Then it asks for all devices, for its next call.
func soundAccess(t testing.TB, s *Store) {
	t.Helper()
	s.access.mu.Lock()
	keys := slices.Collect(maps.Keys(s.access.entries))
	s.access.mu.Unlock()
	for d, err := range s.Devices() {
		check(t, err)
		keys = append(keys, d.Key)
	}
	for _, k := range keys {
		got, err := s.Access(k)
		check(t, s.View(func(txn snapshot) error {
			if want, wantErr := readAccess(txn, k, readDeviceAndEntity); !reflect.DeepEqual(got, want) || (err == nil) != (wantErr == nil) {
				t.Errorf("access of %s: %+v, %v; stored: %+v, %v", KeyString(k), got, err, want, wantErr)
			}
			return nil
		}))
	}
}

func TestAccessFollowsChanges(t *testing.T) {
	s := open(t, Config{Dir: t.TempDir(), Node: testNode(0), Log: quiet})
	withPool(t, s, "10.0.0.0/24")
	ctx, k := context.Background(), testKey(0)
	add(t, s, "d0", k)
	var seen Access // by a subscriber, as the engine is one
	var seenErr error
	s.Subscribe(func([]Ref) { seen, seenErr = s.Access(k) })
	soundAccess(t, s)

	check(t, s.SaveTimestamps(ctx, map[Key]Received{k: taiOf(5)}))
	if a, _, kept := s.access.get(k); !kept || a.Received != taiOf(5) {
		t.Errorf("after a handshake: %+v, kept: %v", a, kept)
	}
	check(t, s.ChangeDevices(ctx, []Key{k}, DeviceChange{ResetClock: true}))
	if seen.Received.Reset == 0 || seen.Received.Timestamp != [12]byte{} {
		t.Errorf("after a reset: %+v", seen)
	}
	check(t, s.SaveTimestamps(ctx, map[Key]Received{k: taiOf(6)})) // from before the reset
	soundAccess(t, s)
	check(t, s.SetDeviceFile(ctx, k, DeviceFile{Endpoint: "a:1", Backups: []BackupGateway{{testNode(1), "b:1"}}}))
	if !slices.Equal(seen.Backups, []GatewayID{testNode(1)}) || !seen.Enabled {
		t.Errorf("with a new file: %+v", seen)
	}
	check(t, s.RemoveDevice(ctx, k))
	if !errors.Is(seenErr, ErrNotFound) {
		t.Errorf("after its removal: %+v, %v", seen, seenErr)
	}
}

// TestAccessKeepsNoStaleRead has a commit overtake a reader.
func TestAccessKeepsNoStaleRead(t *testing.T) {
	var c accessCache
	k := testKey(0)
	for _, written := range [][]byte{viewKey(k), timestampKey(k), crdt.EntityKey(deviceRef(k)), crdt.HeldKey(deviceRef(k))} {
		_, version, _ := c.get(k)
		c.note(string(written), []byte{})
		c.put(k, Access{Enabled: true}, version)
		if _, _, kept := c.get(k); kept {
			t.Fatalf("kept across a write of %q", written[0])
		}
	}
}

func TestAccessIsBounded(t *testing.T) {
	var c accessCache
	for i := range maxCachedAccess + 10 {
		c.put(Key{byte(i), byte(i >> 8)}, Access{}, 0)
	}
	if len(c.entries) != maxCachedAccess {
		t.Errorf("%d are kept", len(c.entries))
	}
}

// TestTimestampsFollowUncommittedWrites saves timestamps of devices whose Access is kept, but about to change.
func TestTimestampsFollowUncommittedWrites(t *testing.T) {
	var c accessCache
	removed, newer := testKey(0), testKey(1)
	c.put(removed, Access{}, 0)
	c.put(newer, Access{}, 0)
	writes := crdt.Overlay{string(viewKey(removed)): nil, string(timestampKey(removed)): nil, string(viewKey(newer)): {1}, string(timestampKey(newer)): taiOf(9).encode()}
	for _, before := range [][2]crdt.Overlay{{writes, nil}, {nil, writes}} {
		inner, mine := crdt.TestHooks{}.TxAfter(before[0], before[1])
		t1 := &tx{Tx: inner}
		check(t, t1.saveTimestamps([]Key{removed, newer}, map[Key]Received{removed: taiOf(5), newer: taiOf(5)}, &c))
		if len(mine) != 0 {
			t.Errorf("written: %q", mine)
		}
	}
}
