package redundancy

import (
	"testing"

	"gatemesh/cluster/placement"
	"gatemesh/node/internal/clientkind"
)

// Each row has the ways to another gateway, and the assessment for each state of roaming.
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
			f.roaming = roaming[i]
			if got := f.assessment(); got != want[i] {
				t.Errorf("assessment of %+v = %v, want %v", f, got, want[i])
			}
		}
	}
}

// Each row has a kind of client, and its assessments: without backup peers, with them, and after it has been seen to
// roam. A virtual address protects every kind.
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
			f.gateway = true
			f.kind = clientkind.Of(name)
			if got := f.assessment(); got != want[i] {
				t.Errorf("assessment of %+v = %v, want %v", f, got, want[i])
			}
			f.virtual = true
			if got := f.assessment(); got != byVirtual {
				t.Errorf("assessment of %+v = %v, want %v", f, got, byVirtual)
			}
		}
	}
}
