package admin

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
)

// wantEnrolment checks the state of a new device, and then the state of the only enrol key.
func wantEnrolment(t *testing.T, g *nodetest.Gateway, key control.EnrolKey, deviceState control.DeviceState, state string) {
	t.Helper()
	got := g.AnswerDevice(t.Context(), "192.0.2.1:1", nodetest.EnrolRequest(key)).State
	if keys := nodetest.Must(g.ListEnrolKeys(t.Context())); got != deviceState || keys[0].State != state {
		t.Errorf("the device is %q and the key %s, want %q and %s", got, keys[0].State, deviceState, state)
	}
}

func TestEnrolKeyEndsWithAnEviction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 32)
		a, b, stolen := nodetest.Three(t, w)
		key := nodetest.NewEnrolKey(t.Context(), a, api.NewEnrolKey{Uses: 9})
		stolen.Kill()
		nodetest.Must(a.EvictGateway(t.Context(), stolen.Name, api.EvictOptions{}))
		time.Sleep(time.Second)
		wantEnrolment(t, b, key, control.KeyEnded, api.TokenSuspended)
		if next := nodetest.NewEnrolKey(t.Context(), b, api.NewEnrolKey{}); next.Pin == key.Pin || len(next.Addresses) != 2 {
			t.Errorf("a new key has the old pin, or the addresses %v", next.Addresses)
		}
	})
}

func TestEachSideOfASplitSpendsUses(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "and names are settled afterwards", 2, 0, func(f *nodetest.Fleet) {
		t, a, b := f.T, f.Gateways[0], f.Last()
		key := nodetest.NewEnrolKey(t.Context(), a, api.NewEnrolKey{})
		f.Net.Cut(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		for _, g := range f.Gateways {
			wantEnrolment(t, g, key, control.DeviceActive, api.TokenUsed)
			wantEnrolment(t, g, key, control.KeyUsedUp, api.TokenUsed)
		}
		f.Net.Heal(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		f.Wait("both uses and two names", time.Minute, func() bool {
			devices := nodetest.Must(a.ListDevices(t.Context()))
			return nodetest.Must(a.ListEnrolKeys(t.Context()))[0].Spent == 2 && len(devices) == 2 && devices[0].Name != devices[1].Name
		})
	})
}

// A device repeats its request at another gateway, which has not heard of the first yet, as under heavy load.
func TestRepeatedEnrolmentSpendsOneUse(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "at two gateways", 2, 0, func(f *nodetest.Fleet) {
		t, a, b := f.T, f.Gateways[0], f.Last()
		request := nodetest.EnrolRequest(nodetest.NewEnrolKey(t.Context(), a, api.NewEnrolKey{Uses: 2}))
		f.Net.Cut(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		for _, g := range f.Gateways {
			g.AnswerDevice(t.Context(), "", request)
		}
		f.Net.Heal(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		time.Sleep(20 * time.Second)
		nodetest.Must(a.ChangeDevice(t.Context(), nodetest.Report.Hostname, api.DeviceChange{Enabled: new(false)})) // no second refund
		time.Sleep(3 * time.Second)
		for _, g := range f.Gateways {
			if key := nodetest.Must(g.ListEnrolKeys(t.Context()))[0]; key.Spent != 1 || key.State != api.TokenOpen {
				t.Errorf("at %s: %+v", g.Name, key)
			}
		}
	})
}
