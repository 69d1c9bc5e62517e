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
	if err != nil {
		t.Fatal(err)
	}
	if len(b) > mesh.MaxAnswer {
		t.Errorf("the reply has %d bytes, want at most %d", len(b), mesh.MaxAnswer)
	}
	if got := len(d.LeftBehind[0].Devices) + d.LeftBehind[0].Unnamed; got != len(many) {
		t.Errorf("the large group counts %d devices, want %d", got, len(many))
	}
	if got := len(d.LeftBehind[1].Devices); got != 1 {
		t.Errorf("the small group names %d devices, want 1", got)
	}
}
