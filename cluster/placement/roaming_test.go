package placement

import (
	"net/netip"
	"testing"
)

func TestRoamingIsLearnedAndUnlearned(t *testing.T) {
	s := Session{Endpoint: netip.MustParseAddrPort("192.0.2.7:7")}
	for _, step := range []struct {
		followed, backupPeer bool
		here, elsewhere      Roaming
	}{
		{true, true, RoamingUnknown, RoamingUnknown},
		{true, false, Follows, RoamingUnknown},
		{false, false, Filtered, RoamingUnknown},
		{true, true, Filtered, RoamingUnknown},
		{false, true, Missed, RoamingUnknown},
		{false, true, Missed, RoamingUnknown},
		{true, true, RoamingUnknown, RoamingUnknown},
	} {
		s.Roaming = s.Roaming.After(step.followed, step.backupPeer)
		if s.RoamingAt(s.Endpoint) != step.here || s.RoamingAt(netip.MustParseAddrPort("198.51.100.1:1")) != step.elsewhere {
			t.Fatalf("%+v: %d", step, s.Roaming)
		}
	}
	s.Roaming = Fixed.After(false, false).After(false, true)
	if s.RoamingAt(netip.MustParseAddrPort("198.51.100.1:1")) != Fixed || Fixed.After(true, true) != RoamingUnknown {
		t.Error("a client is not fixed everywhere, or stays so after it has followed")
	}
}

func TestWorthProxying(t *testing.T) {
	target := Load{Sessions: 20, Capacity: 100}
	for own, want := range map[Load]bool{
		{Sessions: 25, Capacity: 100}:   false,
		{Sessions: 26, Capacity: 100}:   true,
		{Sessions: 40, Capacity: 200}:   false,
		{Sessions: 2, Capacity: 2}:      true,
		{Capacity: 100, Draining: true}: true,
		{Capacity: 100, Standby: true}:  true,
	} {
		if WorthProxying(own, target) != want {
			t.Errorf("%+v: want %v", own, want)
		}
	}
}
