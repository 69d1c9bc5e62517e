package session

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

func TestRenewUnwatched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		loads := loadEstimates{peers: new(peers.Tracker), now: time.Now, byID: map[gateway.ID]*loadEstimate{}}
		unwatched, watched := gateway.ID{1}, gateway.ID{2}
		for _, id := range []gateway.ID{unwatched, watched} {
			loads.peers.Observe(mesh.Event{Kind: mesh.Heartbeat, Member: mesh.Member{
				ID: id, Key: []byte{1}, Status: mesh.Alive, Linked: true, Unwatched: id == unwatched, Heartbeat: peers.Report{}.Encode(),
			}})
		}
		time.Sleep(10 * time.Second)
		loads.renewUnwatched()
		if all := loads.all(time.Now()); len(all) != 2 || all[0].Age != 0 || all[1].Age != 10*time.Second {
			t.Errorf("%+v, want only the load of the unwatched gateway to be current", all)
		}
	})
}

// One list says which gateways are unreachable, for the partition state and for the engine.
func TestUnreachable(t *testing.T) {
	var p partition
	var view peers.View
	now := time.Now()
	for _, step := range []struct {
		name   string
		member mesh.Member
		want   bool
	}{
		{"linked", mesh.Member{Status: mesh.Alive, Linked: true}, false},
		{"silent", mesh.Member{Status: mesh.Failed}, true},
		{"back, but it has not told yet what it did", mesh.Member{Status: mesh.Alive, Linked: true}, true},
		{"synced", mesh.Member{Status: mesh.Alive, Linked: true, Synced: true}, false},
		{"stopped", mesh.Member{Status: mesh.Failed, Exited: true, Stopped: true}, false},
		{"silent again", mesh.Member{Status: mesh.Failed}, true},
		{"its host refuses", mesh.Member{Status: mesh.Failed, Exited: true}, false},
		{"left", mesh.Member{Status: mesh.Left}, false},
	} {
		step.member.ID, step.member.Key = gateway.ID{2}, []byte{1}
		view = view.After(now, peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: step.member}})
		if p.observe(gateway.ID{1}, view, false, false, now); p.anyUnreachable != step.want {
			t.Errorf("%s: unreachable: %v", step.name, p.anyUnreachable)
		}
	}
}
