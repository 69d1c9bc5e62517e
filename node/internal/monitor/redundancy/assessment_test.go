package redundancy

import (
	"testing"

	"gatemesh/cluster/placement"
	"gatemesh/node/internal/clientkind"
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

func TestAssessmentByKind(t *testing.T) {
	for name, want := range map[string][3]assessment{
		"android":  {pinnedByFile, byPath, byRoaming},
		"ios":      {noRoaming, pinnedByChange, pinnedByChange},
		"phone":    {noRoaming, pinnedByChange, pinnedByChange},
		"mikrotik": {untried, unverified, byRoaming},
		"gluetun":  {noRoaming, noRoaming, noRoaming},
		"openwrt":  {untried, byPath, byRoaming},
	} {
		for i, f := range []failoverOptions{{}, {backups: true, path: true}, {backups: true, path: true, roaming: placement.Follows}} {
			f.gateway, f.kind = true, clientkind.Of(name)
			if f.assessment() != want[i] {
				t.Errorf("%+v: %v, want %v", f, f.assessment(), want[i])
			}
			if f.virtual = true; f.assessment() != byVirtual {
				t.Errorf("%+v: %v", f, f.assessment())
			}
		}
	}
}
