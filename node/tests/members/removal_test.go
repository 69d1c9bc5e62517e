package members

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// noComplaints fails the test if doctor finds fault with the other gateways.
func noComplaints(t *testing.T, gateways ...*nodetest.Gateway) {
	t.Helper()
	for _, g := range gateways {
		all, err := g.API().Report.Doctor(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range all {
			switch c.Name {
			case "gateway-down", "gateway-absent", "gateway-unknown", "gateways-suspended", "mesh-refused", "mesh-unreachable", "mesh-blocked",
				"clock-differs", "clock-wrong", "versions", "replication", "revocation-pending", "duplicate-cluster", "check-failed":
				if c.Result != api.OK {
					t.Errorf("%s: %+v", g.Name, c)
				}
			}
		}
	}
}

// Whatever doctor says about a dead gateway ends with its eviction, and does not begin again when it calls.
func TestDoctorAfterEviction(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestDoctor")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1201)
		a, b, c := nodetest.Three(t, w)
		c.Kill()
		w.Enrol(a, "phone")
		time.Sleep(35 * time.Second)
		if got := nodetest.Checked(t, b, "gateway-down"); got.Result != api.Fail {
			t.Fatalf("before the eviction: %+v", got)
		}
		if _, err := a.API().Trust.EvictGateway(t.Context(), "c", api.EvictOptions{}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond) // for b to hear of it
		noComplaints(t, a, b)
		c.Start()
		t.Log(c.Failure(time.Minute))
		noComplaints(t, a, b)
	})
}

// The gateway that created the cluster and admitted the others dies with its disk, and is replaced.
func TestRemoveGateway(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestRemovedGatewayReturns")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, w := t.Context(), nodetest.New(t, 1202)
		a, b, c := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")
		soon := func(cfg *node.Config) { cfg.Horizon = 5 * time.Minute } // so deletions are looked at each 30 s
		a.Start(soon)
		w.WaitReady(10*time.Second, a)
		b.Start(soon)
		c.Start(soon)
		w.WaitReady(10*time.Second, a, b, c)
		nodetest.Set(t, a, "max-instances", "3")
		w.Enrol(a, "kept")
		w.Enrol(a, "deleted")
		mintToken(t, a, api.NewJoinToken{})
		if _, err := b.API().Trust.RemoveGateway(ctx, "a"); !nodetest.Refused(err, "a is alive") {
			t.Fatalf("a living gateway: %v", err)
		}
		time.Sleep(time.Second)

		a.Kill()
		if err := b.API().Fleet.RemoveDevice(ctx, "deleted"); err != nil {
			t.Fatal(err)
		}
		if _, err := b.API().Trust.RotateKey(ctx, api.KeyGossip, api.Rotation{}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(50 * time.Second)
		if len(ringAt(t, c).Keys) != 3 || syncOf(t, c).Deletions == 0 {
			t.Fatal("the dead gateway is not waited for")
		}
		gone, err := b.API().Trust.RemoveGateway(ctx, "a")
		if err != nil {
			t.Fatal(err)
		}
		t.Log("rotation ends after", w.Wait("the rotation ends", time.Second, func() bool { return oneKey(t, b, c) }))
		noComplaints(t, b, c)
		time.Sleep(50 * time.Second)
		if n := syncOf(t, c).Deletions; n != 0 {
			t.Errorf("%d deletions are still kept", n)
		}
		if tokens, err := c.API().Trust.ListTokens(ctx); err != nil || len(tokens) != 1 || tokens[0].State != api.TokenRevoked || tokens[0].Gateway != "a" {
			t.Errorf("its tokens: %+v, %v", tokens, err)
		}

		next := w.Gateway(1, "a") // with the old cluster key
		next.Start()
		t.Log("replaced after", w.WaitReady(10*time.Second, next, b, c))
		if all, err := c.API().Gateways.ListGateways(ctx); err != nil || len(all) != 3 || nodetest.NamesAt(t, next) != "kept" {
			t.Errorf("gateways %+v, %v; devices %q", all, err, nodetest.NamesAt(t, next))
		}

		if _, err := c.API().Trust.EvictGateway(ctx, gone.ID, api.EvictOptions{}); err != nil || nodetest.ClusterKey(t, c) == w.Key {
			t.Errorf("the eviction replaced no key: %v", err)
		}
		w.Wait("new keys at all three", 20*time.Second, func() bool { return oneKey(t, next, b, c) })
	})
}

// A removed gateway that was only switched off, or cut off, ends when it meets a member, and does not start again.
func TestRemovedGatewayReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1203)
		a, b, c := nodetest.Three(t, w)
		b.Kill()
		c.Disconnect()
		next := w.Gateway(4, "b") // the name means the dead one
		next.Start()
		w.WaitReady(20*time.Second, a, next)
		for _, name := range []string{"b", "c"} {
			if _, err := a.API().Trust.RemoveGateway(t.Context(), name); err != nil {
				t.Fatal(err)
			}
		}
		ends := func(g *nodetest.Gateway, limit time.Duration) {
			t.Helper()
			if err := g.Failure(limit); !strings.Contains(err.Error(), "was removed from its cluster") {
				t.Errorf("%s: %v", g.Name, err)
			}
		}
		b.Start()
		ends(b, 10*time.Second)
		b.Start()
		ends(b, time.Millisecond)
		c.Reconnect()
		ends(c, 30*time.Second)
		w.WaitReady(time.Second, a, next)
		noComplaints(t, a, next)
	})
}

// The statement of a removed gateway lets nobody in by itself: whoever has its disk can sign one.
func TestAdmittedUnseenByRemoved(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestRemovedGatewayReturns")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1204)
		a, b, late := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "late")
		a.Start()
		b.Start()
		w.WaitReady(10*time.Second, a, b)
		b.Disconnect()
		late.Start()
		w.WaitReady(20*time.Second, a, late)
		a.Kill()
		if _, err := b.API().Trust.RemoveGateway(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		b.Reconnect()
		w.Wait("it is refused", 30*time.Second, func() bool { return nodetest.Status(t, late).State == "silenced" })
		id := nodetest.Status(t, late).ID
		if c := nodetest.Checked(t, b, "mesh-refused"); !strings.Contains(c.Hint, "gateway admit "+id) {
			t.Errorf("%+v", c)
		}
		if _, err := b.API().Trust.ReadmitGateway(t.Context(), id); err != nil {
			t.Fatal(err)
		}
		w.WaitReady(time.Minute, b, late)
	})
}
