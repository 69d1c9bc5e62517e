package admin

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// A device connects, its gateway drains, and the next gateway is killed. Both survivors tell the same story.
func TestTransitionsTellTheStory(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "a drain and a failure", 3, 1, func(f *nodetest.Fleet) {
		ctx, d := f.T.Context(), f.Devices[0]
		owner := func() *nodetest.Gateway {
			time.Sleep(100 * time.Millisecond) // a device that stays silent for longer after a takeover gets a handshake
			f.RepliesWithin(2*time.Second, d)
			time.Sleep(3 * time.Second) // until the next successor has its standby copy
			return d.At(f.T, f.Gateways...)
		}
		first := owner()
		nodetest.Must(first.Drain(ctx, api.Drain{}))
		second := owner()
		second.Kill()
		f.Gateways = slices.DeleteFunc(f.Gateways, func(g *nodetest.Gateway) bool { return g == second })
		third := owner()

		want := strings.NewReplacer("#1", first.Name, "#2", second.Name, "#3", third.Name).Replace(`
#1 active: the device connected
#1 transferring: #1 is draining, and offers the device to #2
#1 transferred: #2 accepted the device
#1 none: #2 heard the device, and now serves it
#3 claimed: #2 is down, so #3 is taking over
#3 active: #3 heard the device, and the session continues`)
		for _, g := range f.Gateways {
			got := nodetest.Must(g.ShowDeviceWith(ctx, d.Name, api.DeviceExtras{Transitions: true})).Transitions
			var story string
			for _, x := range got.List {
				if !strings.HasPrefix(x.Reason, "new handshake") { // an idle device gets some while a gateway is down
					story += fmt.Sprintf("\n%s %s: %s", x.Gateway, x.Phase, x.Reason)
				}
			}
			if story != want || !slices.Equal(got.Unanswered, []string{second.Name}) {
				f.T.Errorf("%s has no answer from %q, and says:%s\nwant:%s", g.Name, got.Unanswered, story, want)
			}
		}

		for _, keepNames := range []bool{false, true} {
			_, files := diagnosticsAt(f.T, first, keepNames)
			file := files[third.Name+"/transitions.json"]
			if !strings.Contains(file, second.Name+" is down") || strings.Contains(file, `"`+d.Name+`"`) != keepNames {
				f.T.Errorf("keep names %v: %s", keepNames, file)
			}
		}
		key := nodetest.Must(first.ShowDevice(ctx, d.Name)).ID
		f.OK(third.RemoveDevice(ctx, d.Name))
		time.Sleep(time.Second)
		_, files := diagnosticsAt(f.T, third, true)
		if file := files[third.Name+"/transitions.json"]; !strings.Contains(file, "was removed") || strings.Contains(file, key[:20]) {
			f.T.Errorf("after the removal: %s", file)
		}
	})
}
