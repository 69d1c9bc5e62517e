package placement

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

// Devices all connect to the first gateway, and keep NAT mappings open for three of the first few others.
func TestPlacementAlongNATMappings(t *testing.T) {
	run := func(gateways, named, devices int, span time.Duration) *simulation {
		s := simulate(1, equalGateways(gateways, 4096)...)
		s.paths = func() (open []gateway.ID) {
			for _, i := range s.rnd.Perm(named)[:min(named, 3)] {
				open = append(open, testNode(i+1))
			}
			return open
		}
		s.report(2*time.Second + span)
		for i := range devices {
			s.arrive(2*time.Second+span*time.Duration(i)/time.Duration(devices), 0)
		}
		s.run()
		return s
	}
	for name, s := range map[string]*simulation{"60 at once": run(3, 2, 60, 0), "8 gateways": run(8, 7, 2000, 10*time.Second)} {
		if ratio, _ := s.imbalance(); ratio > 1.15 {
			t.Errorf("%s: the greatest load is %.3f times the mean, want at most 1.15", name, ratio)
		}
		if s.unreached > 0 {
			t.Errorf("%s: %d devices were sent to a gateway without a path, want 0", name, s.unreached)
		}
	}
	if s := run(3, 1, 500, 10*time.Second); s.unreached < 70 || s.unreached > 100 {
		t.Errorf("a gateway that no file names got %d of 500 devices, want nearly half of what each other has", s.unreached)
	}
}

func TestReachingPassesOverStandby(t *testing.T) {
	own, active := Load{Node: testNode(0), Capacity: 10, Standby: true}, Load{Node: testNode(1), Capacity: 10}
	if len(Reaching(own, []Load{active}, func(gateway.ID) bool { return false })) != 1 {
		t.Error("a standby gateway keeps a device although an active one has room")
	}
}

func TestLeastLoaded(t *testing.T) {
	worstFirst := []Load{
		{Capacity: 10, Draining: true},
		{Capacity: 10, Sessions: 10},
		{Capacity: 10, Standby: true},
		{Capacity: 10, Pending: 3},
		{Capacity: 10, Sessions: 2},
		{Capacity: 100, Sessions: 5},
	}
	for i := range worstFirst {
		worstFirst[i].Node = testNode(i)
		if got, _ := LeastLoaded(worstFirst[:i+1]); got != testNode(i) {
			t.Errorf("LeastLoaded(%+v) = %v, want the last", worstFirst[:i+1], got)
		}
	}
}
