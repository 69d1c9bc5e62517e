package session

import (
	"net/netip"
	"testing"

	"gatemesh/node/session/vip"
)

func FuzzDecodeReport(f *testing.F) {
	f.Add(loadReport{Sessions: 7, Capacity: 1024, Serving: true}.encode())
	f.Add(loadReport{Port: 1, Virtual: []vip.Claim{{Addr: netip.MustParseAddr("192.0.2.100"), Holds: true}}}.encode())
	f.Add(loadReport{Virtual: make([]vip.Claim, 1)}.encode())
	f.Add([]byte{0xbf})
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := decodeReport(b)
		if err == nil && (r.Sessions < 0 || r.Capacity < 0 || len(r.Steered) > maxSteeredCounts || !vip.ValidClaims(r.Virtual)) {
			t.Fatalf("%+v", r)
		}
	})
}

func TestIsFull(t *testing.T) {
	full := false
	for _, x := range []struct {
		sessions int
		want     bool
	}{{99, false}, {100, true}, {99, true}, {96, true}, {95, false}, {99, false}, {120, true}} {
		if full = isFull(full, x.sessions, 100); full != x.want {
			t.Errorf("%d of 100: %v", x.sessions, full)
		}
	}
	if isFull(true, 0, 1) || !isFull(false, 1, 1) {
		t.Error("a capacity of 1")
	}
}
