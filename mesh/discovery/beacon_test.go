package discovery

import (
	"bytes"
	"testing"

	"gatemesh/internal/gateway"
)

// A beacon has only one encoding, and is valid only with its key and for its port.
func FuzzOpenBeacon(f *testing.F) {
	key := beaconKey([32]byte{3})
	f.Add(beacon{roleMember, gateway.ID{1}, 2, 3, [8]byte{4}, 5}.seal(key, 7946))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := openBeacon(key, b, 7946)
		if err == nil && !bytes.Equal(h.seal(key, 7946), b) {
			t.Fatalf("openBeacon accepts %x, want only the canonical %x", b, h.seal(key, 7946))
		}
		if _, err := openBeacon(beaconKey([32]byte{4}), b, 7946); err == nil {
			t.Fatal("openBeacon(another key) = nil, want an error")
		}
		if _, err := openBeacon(key, b, 7947); err == nil {
			t.Fatal("openBeacon(another port) = nil, want an error")
		}
	})
}
