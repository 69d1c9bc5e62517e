package doctor

import (
	"testing"

	"gatemesh/node/api"
)

func TestDoctorWarnsOfDroppedFlows(t *testing.T) {
	if got := checkFlows("gatemesh0", 0); got != nil {
		t.Errorf("without drops: %v", got)
	}
	if got := checkFlows("gatemesh0", 3); len(got) != 1 || got[0].Result != api.Warn {
		t.Errorf("with drops: %v", got)
	}
}
