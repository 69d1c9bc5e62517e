package discovery

import (
	"bytes"
	"testing"

	"gatemesh/internal/gateway"
)

func FuzzOpenBeacon(f *testing.F) {
	key := beaconKey([32]byte{3})
	f.Add(beacon{roleMember, gateway.ID{1}, 2, 3, [8]byte{4}, 5}.seal(key, 7946))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := openBeacon(key, b, 7946)
		if err == nil && !bytes.Equal(h.seal(key, 7946), b) {
			t.Fatal("a beacon has two forms")
		}
		if _, err := openBeacon(beaconKey([32]byte{4}), b, 7946); err == nil {
			t.Fatal("opened with another key")
		}
		if _, err := openBeacon(key, b, 7947); err == nil {
			t.Fatal("opened for another port")
		}
	})
}
