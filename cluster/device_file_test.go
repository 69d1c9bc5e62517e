package cluster

import (
	"bytes"
	"errors"
	"net/netip"
	"reflect"
	"strings"
	"testing"
)

var testFile = DeviceFile{
	ClusterKey: Key{1}, Endpoint: "a.example:1", Gateway: testNode(1), Backups: []BackupGateway{{testNode(2), "b.example:1"}},
	AllowedIPs: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}, MTU: 1300, IPv4Only: true,
}

func TestDeviceFile(t *testing.T) {
	ctx, s := t.Context(), withPool(t, openReplica(t, 0), "10.0.0.0/16")
	has := func(s *Store, k Key, want DeviceFile) {
		t.Helper()
		want.KeyInUse = want.ClusterKey
		if got := s.DeviceFile(k); !reflect.DeepEqual(got, want) {
			t.Errorf("file %+v; want %+v", got, want)
		}
	}
	huge := DeviceFile{Endpoint: strings.Repeat("x", MaxValue)}
	if _, err := s.AddDeviceWithFile(ctx, "laptop", testKey(0), huge, nil); !errors.Is(err, ErrTooLarge) || s.CountDevices() != 0 {
		t.Fatalf("a file that cannot be stored: %v, %d devices", err, s.CountDevices())
	}
	check(t, second(s.AddDeviceWithFile(ctx, "laptop", testKey(0), testFile, nil)))
	before := s.Digest()
	check(t, s.SetDeviceFile(ctx, testKey(0), testFile))
	if !bytes.Equal(before, s.Digest()) {
		t.Error("the same file was written again")
	}
	restored := openReplica(t, 1)
	check(t, second(restored.Restore(ctx, bytes.NewReader(backupOf(t, s)))))
	has(restored, testKey(0), testFile)

	next := DeviceFile{Endpoint: "c.example:1"}
	check(t, second(s.RekeyDeviceWithFile(ctx, testKey(0), testKey(1), nil, next)))
	has(s, testKey(1), next)
	if err := s.SetDeviceFile(ctx, testKey(0), next); !errors.Is(err, ErrNotFound) {
		t.Errorf("file of a removed device: %v", err)
	}
	add(t, s, "again", testKey(0))
	has(s, testKey(0), DeviceFile{})
}

func FuzzDeviceFile(f *testing.F) {
	f.Add(must(encoder.Marshal(testFile)))
	f.Add(must(encoder.Marshal(DeviceFile{Backups: make([]BackupGateway, MaxBackups+1)})))
	f.Fuzz(func(t *testing.T, b []byte) {
		file := decodeDeviceFile(b)
		again := decodeDeviceFile(must(encoder.Marshal(file)))
		if len(file.Backups) > MaxBackups || again.endpoints() != file.endpoints() {
			t.Errorf("%+v became %+v", file, again)
		}
	})
}
