package node_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node"
	"gatemesh/node/membership"
	"gatemesh/node/nodetest"
)

func TestLoneGatewayFollowsJoinFlags(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, same, other, used := w.Gateway(1, "a"), w.Gateway(2, "same"), w.Gateway(3, "other"), w.Gateway(4, "used")
		noLAN := func(c *node.Config) { c.MDNS = node.MDNSOff }
		noKey := func(c *node.Config) { c.Key = nil }
		join := func(c *node.Config) { c.Join = a.Addr.String() }
		a.Start(noLAN)
		same.Start(noLAN)
		other.Start(noLAN, noKey)
		used.Start(noLAN, noKey)
		w.Wait("four clusters", 5*time.Second, func() bool { return a.Ready(1) && same.Ready(1) && other.Ready(1) && used.Ready(1) })
		w.Enrol(used, "laptop")
		own := status(t, other).Cluster
		same.Stop()
		other.Stop()
		used.Stop()

		if err := failure(w, used, noLAN, join); !failsWith(err, "in a cluster with another key") {
			t.Errorf("with a device: %v", err)
		}
		set(t, a, "joins", "off")
		if err := failure(w, other, noLAN, join); !failsWith(err, "joins are switched off") {
			t.Errorf("refused: %v", err)
		}
		other.Start(noLAN, noKey)
		w.Wait("it runs", 5*time.Second, func() bool { return other.Ready(1) })
		if status(t, other).Cluster != own {
			t.Error("the refusal has changed its cluster")
		}
		other.Stop()

		set(t, a, "joins", "on")
		for _, g := range []*nodetest.Gateway{same, other} {
			if err := failure(w, g, noLAN, join); !errors.Is(err, membership.ErrReset) {
				t.Fatalf("%s: %v", g.Name, err)
			}
			g.Start(noLAN, noKey)
		}
		w.WaitReady(10*time.Second, a, same, other)
	})
}
