package placement

import (
	"net/netip"
	"testing"
)

// What is learned about a device's router holds only at that address. That its client does not roam holds everywhere.
func TestRoamingIsLearnedAndUnlearned(t *testing.T) {
	s := Session{Endpoint: netip.MustParseAddrPort("192.0.2.7:7")}
	elsewhere := netip.MustParseAddrPort("198.51.100.1:1")
	for _, step := range []struct {
		name                 string
		followed, hasMapping bool
		want                 Roaming
	}{
		{"follows through a NAT mapping", true, true, RoamingUnknown},
		{"follows without a mapping", true, false, Follows},
		{"does not follow without a mapping", false, false, Filtered},
		{"then follows through a mapping", true, true, Filtered},
		{"does not follow despite a mapping", false, true, Missed},
		{"does not follow a second time", false, true, Missed},
		{"follows after all", true, true, RoamingUnknown},
	} {
		s.Roaming = s.Roaming.After(step.followed, step.hasMapping)
		if got := s.RoamingAt(s.Endpoint); got != step.want {
			t.Fatalf("%s: RoamingAt(the endpoint) = %d, want %d", step.name, got, step.want)
		}
		if got := s.RoamingAt(elsewhere); got != RoamingUnknown {
			t.Fatalf("%s: RoamingAt(another address) = %d, want RoamingUnknown", step.name, got)
		}
	}

	s.Roaming = Fixed.After(false, false).After(false, true)
	if got := s.RoamingAt(elsewhere); got != Fixed {
		t.Errorf("for a fixed client, RoamingAt(another address) = %d, want Fixed", got)
	}
	if got := Fixed.After(true, true); got != RoamingUnknown {
		t.Errorf("Fixed.After(followed) = %d, want RoamingUnknown", got)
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
		if got := WorthProxying(own, target); got != want {
			t.Errorf("WorthProxying(%+v) = %t, want %t", own, got, want)
		}
	}
}

func TestOnlyFollowsEndsWithThePortOrWithoutAnAnswer(t *testing.T) {
	at, otherPort := netip.MustParseAddrPort("192.0.2.7:7"), netip.MustParseAddrPort("192.0.2.7:8")
	for was, want := range map[Roaming]Roaming{Follows: RoamingUnknown, Filtered: Filtered, Missed: Missed, Fixed: Fixed} {
		s := Session{Endpoint: at, Roaming: was}
		if s.SetEndpoint(otherPort); s.Roaming != want {
			t.Errorf("SetEndpoint(another port) turns %d into %d, want %d", was, s.Roaming, want)
		}
		if got := was.Unanswered(); got != want {
			t.Errorf("Roaming(%d).Unanswered() = %d, want %d", was, got, want)
		}
	}
}
