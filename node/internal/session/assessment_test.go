package session

import (
	"testing"

	"gatemesh/cluster/placement"
)

func TestAssessment(t *testing.T) {
	roaming := [...]placement.Roaming{placement.RoamingUnknown, placement.Follows, placement.Filtered, placement.Fixed, placement.Missed}
	for f, want := range map[failoverOptions][len(roaming)]assessment{
		{}:                             {noGateway, noGateway, noGateway, noGateway, noGateway},
		{virtual: true}:                {noGateway, noGateway, noGateway, noGateway, noGateway},
		{gateway: true}:                {untried, byRoaming, noPath, noRoaming, missedPath},
		{gateway: true, path: true}:    {byPath, byRoaming, byPath, noRoaming, missedPath},
		{gateway: true, virtual: true}: {byVirtual, byVirtual, byVirtual, byVirtual, byVirtual},
	} {
		for i := range roaming {
			if f.roaming = roaming[i]; f.assessment() != want[i] {
				t.Errorf("%+v: %v, want %v", f, f.assessment(), want[i])
			}
		}
	}
}
