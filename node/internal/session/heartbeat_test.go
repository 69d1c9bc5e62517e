package session

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/internal/session/vip"
)

func FuzzDecodeReport(f *testing.F) {
	f.Add(loadReport{Sessions: 7, Capacity: 1024, Serving: true}.encode())
	f.Add(loadReport{Port: 1, Virtual: []vip.Claim{{Addr: netip.MustParseAddr("192.0.2.100"), Holds: true}}}.encode())
	f.Add(loadReport{Virtual: make([]vip.Claim, 1)}.encode())
	f.Add([]byte{0xbf})
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := decodeReport(b)
		if err == nil && (r.Sessions < 0 || r.Capacity < 0 || !vip.ValidClaims(r.Virtual)) {
			t.Fatalf("%+v", r)
		}
	})
}

func TestWhichReportsGoToAll(t *testing.T) {
	var s sentReport
	now := time.Unix(5000, 0)
	for _, step := range []struct {
		name   string
		after  time.Duration
		report loadReport
		want   bool
	}{
		{"first", 0, loadReport{Sessions: 1}, true},
		{"only the clock and keepalives", time.Second, loadReport{Sessions: 1, Clock: 5, Rx: 320}, false},
		{"draining", 0, loadReport{Sessions: 1, Draining: true}, true},
		{"a session more", 0, loadReport{Sessions: 2, Draining: true}, true},
		{"traffic, too early", time.Second / 2, loadReport{Sessions: 2, Draining: true, Rx: 1e6}, false},
		{"traffic", time.Second / 2, loadReport{Sessions: 2, Draining: true, Rx: 2e6}, true},
		{"traffic has ended", time.Second, loadReport{Sessions: 2, Draining: true, Rx: 2e6}, true},
		{"idle", time.Second, loadReport{Sessions: 2, Draining: true, Rx: 2e6}, false},
	} {
		if now = now.Add(step.after); s.isOutdatedBy(step.report, now) != step.want {
			t.Errorf("%s: want %v", step.name, step.want)
		}
	}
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
