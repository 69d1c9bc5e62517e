package mesh

import (
	"testing"

	"github.com/hashicorp/memberlist"

	"gatemesh/internal/gateway"
)

// A gateway that serf does not list cannot be suspected or pruned by this gateway.
func TestIgnoredGatewayStaysOutOfGossip(t *testing.T) {
	ignored, other := gateway.ID{1}, gateway.ID{2}
	filter := aliveFilter{&Mesh{cfg: Config{Ignores: func(id gateway.ID) bool { return id == ignored }}}}
	for id, wantListed := range map[gateway.ID]bool{ignored: false, other: true} {
		err := filter.NotifyAlive(&memberlist.Node{Name: nodeName(id, 1)})
		if (err == nil) != wantListed {
			t.Errorf("NotifyAlive(%s) = %v, want the gateway listed: %v", id, err, wantListed)
		}
	}
}
