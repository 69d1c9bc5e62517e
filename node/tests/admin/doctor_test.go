package admin

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func TestDoctor(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1100)
		a, b, x := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "x")
		want := func(name, result, text string) {
			t.Helper()
			if c := nodetest.Checked(t, a, name); c.Result != result || !strings.Contains(c.Text, text) || (result != api.OK &&
				c.Hint == "") {
				t.Errorf("%+v, want %s", c, result)
			}
		}
		a.Start()
		w.WaitReady(10*time.Second, a)
		want("mdns", api.OK, "not tested")
		b.Start()
		w.WaitReady(10*time.Second, a, b)
		want("gateways", api.OK, "all 2")
		want("reachable", api.OK, "the other gateway can")
		want("clock", api.OK, "within 1 ms")
		want("multicast", api.OK, "gateways seen from this cluster: 1, from other clusters: 0")
		want("versions", api.OK, "")

		b.Stop()
		b.Skew(-90 * time.Second)
		b.Start()
		w.WaitReady(10*time.Second, a, b)
		want("clock-wrong", api.Fail, "up to 1m30s; behind: b")

		// Another cluster with this key is created out of reach.
		a.Disconnect()
		b.Disconnect()
		time.Sleep(5 * time.Second)
		x.Start()
		w.WaitReady(10*time.Second, x)
		w.Enrol(x, "phone") // or it would join the older one
		want("gateway-down", api.Fail, "a cannot see b")
		a.Reconnect()
		time.Sleep(5 * time.Second)
		want("duplicate-cluster", api.Fail, "has the same key: "+x.Addr.String())
		if _, err := a.Drain(context.Background(), api.Drain{}); err != nil {
			t.Error(err)
		}
		want("gateway-drained", api.Warn, "is drained")
		b.Reconnect()
	})
}
