package failover

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// The wall clock of a standby gateway jumps back by a good day while it serves devices.
func TestHostClockJumpsBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1253)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		var step atomic.Int64
		a.Start(standby, func(c *node.Config) {
			c.Now = func() time.Time { return time.Now().Add(time.Duration(step.Load())) }
		})
		w.WaitReady(10*time.Second, a)
		nodetest.Set(t, a, cluster.SettingSteeringAddresses, cluster.AnyAddress) // the files cannot name the second gateway yet
		devices := nodetest.Connected(t, w, 3, a)
		b.Start()
		w.WaitReady(10*time.Second, a, b)

		step.Store(int64(-25 * time.Hour))
		if err := b.RemoveDevice(t.Context(), "d3"); err != nil {
			t.Fatal(err)
		}
		if _, err := a.ChangeDevice(t.Context(), "d1", api.DeviceChange{Name: ptr("renamed")}); err != nil {
			t.Fatal(err)
		}
		removed, devices := devices[2], devices[:2]
		devices[0].Name = "renamed"
		if gap := nodetest.LongestSilence(devices, 2*time.Second); gap > time.Second {
			t.Errorf("a device was silent for %v", gap)
		}
		if removed.Ping(nodetest.Inner, time.Second) {
			t.Error("a removed device is still served")
		}
		if x, y := nodetest.NamesAt(t, a), nodetest.NamesAt(t, b); x != y {
			t.Errorf("the gateways list %q and %q", x, y)
		}
		time.Sleep(110 * time.Second)
		if at := nodetest.Count(t, devices, a, b); at["b"] != 2 {
			t.Errorf("devices have not returned to the active gateway: %v", at)
		}
		if n := nodetest.Warning(t, []*nodetest.Gateway{a, b}, "clocks differ by up to 25h"); n != 2 {
			t.Errorf("%d gateways warn of the clock", n)
		}
		b.Kill()
		if gap := nodetest.LongestSilence(devices, 5*time.Second); gap > 2*time.Second {
			t.Errorf("a device was silent for %v in a failover", gap)
		}
		nodetest.AtRest(t, devices, a)
	})
}
