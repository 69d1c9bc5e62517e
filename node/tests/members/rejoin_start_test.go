package members

import (
	"cmp"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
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
		own := nodetest.Status(t, other).Cluster
		same.Stop()
		other.Stop()
		used.Stop()

		if err := failure(w, used, noLAN, join); !failsWith(err, "in a cluster with another key") {
			t.Errorf("with a device: %v", err)
		}
		nodetest.Set(t, a, "joins", "off")
		if err := failure(w, other, noLAN, join); !failsWith(err, "joins are switched off") {
			t.Errorf("refused: %v", err)
		}
		other.Start(noLAN, noKey)
		w.Wait("it runs", 5*time.Second, func() bool { return other.Ready(1) })
		if nodetest.Status(t, other).Cluster != own {
			t.Error("the refusal has changed its cluster")
		}
		other.Stop()

		nodetest.Set(t, a, "joins", "on")
		for _, g := range []*nodetest.Gateway{same, other} {
			if err := failure(w, g, noLAN, join); !errors.Is(err, membership.ErrRejoined) {
				t.Fatalf("%s: %v", g.Name, err)
			}
			g.Start(noLAN, noKey)
		}
		w.WaitReady(10*time.Second, a, same, other)
	})
}

// A lone gateway keeps what an administrator has configured, unless it is given another cluster's credential and is admitted there.
func TestConfiguredLoneGatewayStays(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestLoneGatewayFollowsJoinFlags")
	t.Parallel()
	foreign := membership.NewClusterKey()
	for name, c := range map[string]struct {
		key     *membership.ClusterKey // nil: that of its own cluster
		join    string
		expect  int
		refused bool
	}{
		"another key":                   {key: &foreign, refused: true},
		"another key, nobody answers":   {key: &foreign, join: "192.0.2.99", expect: 2, refused: true},
		"its own key, a second cluster": {join: "new.example"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := nodetest.New(t, 1)
				old, empty := w.Gateway(1, "old"), w.Gateway(2, "empty")
				noLAN := func(c *node.Config) { c.MDNS = node.MDNSOff }
				old.Start(noLAN)
				w.WaitReady(5*time.Second, old)
				nodetest.Set(t, old, "login-hours", "3")
				own := nodetest.Status(t, old).Cluster
				old.Stop()
				empty.Start(noLAN)
				w.WaitReady(5*time.Second, empty)

				old.Start(noLAN, func(cfg *node.Config) {
					cfg.Key, cfg.BootstrapExpect = cmp.Or(c.key, cfg.Key), c.expect
					cfg.Join = strings.Replace(c.join, "new.example", empty.Addr.String(), 1)
				})
				if c.refused {
					if err := old.Failure(time.Minute); !failsWith(err, "in a cluster with another key") {
						t.Fatalf("the start: %v", err)
					}
					old.Start(noLAN)
				}
				w.WaitReady(10*time.Second, old)
				if nodetest.Status(t, old).Cluster != own {
					t.Error("it has left its cluster")
				}
			})
		})
	}
}

// The flags of a gateway that has changed its cluster may be those of the old cluster.
func TestAdoptedLoneGatewayIgnoresOldKey(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestLoneGatewayFollowsJoinFlags")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		first := membership.NewClusterKey()
		noLAN := func(c *node.Config) { c.MDNS = node.MDNSOff }
		oldKey := func(c *node.Config) { c.Key = &first }
		a.Start(noLAN)
		b.Start(noLAN, oldKey)
		w.Wait("two clusters", 5*time.Second, func() bool { return a.Ready(1) && b.Ready(1) })
		if _, err := b.JoinCluster(t.Context(), api.Join{Key: w.Key.String(), Address: a.Addr.String()}); err != nil {
			t.Fatal(err)
		}
		b.RestartAfterReset()
		w.WaitReady(10*time.Second, a, b)
		joined := nodetest.Status(t, b).Cluster
		if _, err := a.ResetGateway(t.Context(), api.Reset{Force: true}); err != nil {
			t.Fatal(err)
		}
		_ = a.Ended(time.Minute) // it has left
		b.Stop()
		b.Start(noLAN, oldKey)
		w.WaitReady(10*time.Second, b)
		if nodetest.Status(t, b).Cluster != joined {
			t.Error("it has left its cluster")
		}
	})
}

// A gateway with the key of a running cluster waits for that cluster, however long it is out of reach.
func TestKeyInUseCreatesNoCluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b, c := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")
		copied := func(c *node.Config) { c.KeyInUse = true }
		a.Start()
		w.WaitReady(10*time.Second, a)
		a.Disconnect()
		b.Start(copied)
		c.Start(copied)
		if time.Sleep(time.Minute); b.Ready(1) || b.Ready(2) || c.Ready(1) {
			t.Fatal("there is a second cluster")
		}
		a.Reconnect()
		w.WaitReady(20*time.Second, a, b, c)
	})
}
