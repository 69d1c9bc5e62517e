package gateways

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

func TestDrainReplyFits(t *testing.T) {
	many := slices.Repeat([]string{strings.Repeat("n", model.MaxName)}, api.MaxBatch)
	d := nameAtMost(api.Drained{LeftBehind: []api.LeftBehind{{Devices: many}, {Devices: []string{"phone"}}}}, maxLeftBehind)
	b, err := json.Marshal(drainReply{Drained: d})
	if l := d.LeftBehind; err != nil || len(b) > mesh.MaxAnswer || len(l[0].Devices)+l[0].Unnamed != len(many) || len(l[1].Devices) != 1 {
		t.Errorf("%d bytes, %v; %d unnamed", len(b), err, l[0].Unnamed)
	}
}
