package failover

import (
	"context"
	"fmt"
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

func standby(c *node.Config) { c.Standby = true }

// twoAndStandby starts two active gateways, a and b, and a standby, s.
func twoAndStandby(t *testing.T, w *nodetest.World, change ...func(*node.Config)) (a, b, s *nodetest.Gateway) {
	t.Helper()
	a, b, s = w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "s")
	a.Start(change...)
	b.Start(change...)
	s.Start(standby)
	w.WaitReady(10*time.Second, a, b, s)
	return a, b, s
}

// Active gateways serve devices that connect to the standby. When both die at once, the standby serves all devices,
// also those whose keys are lost. When the active ones return, devices stay until they need new keys.
func TestStandbyServesWhenAllAreGone(t *testing.T) {
	testenv.SkipUnlessLong(t, "a slow variant of TestStandbyTakesTheOverflow")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1001)
		a, b, s := twoAndStandby(t, w)
		devices := nodetest.Connected(t, w, 12, s)
		if at := nodetest.Count(t, devices, a, b, s); at["s"] > 0 || at["a"]+at["b"] != 12 {
			t.Fatalf("devices at %v", at)
		}
		if r := nodetest.Listed(t, a, "s"); r.Role != api.Standby || r.Sessions != 0 || !r.Serving {
			t.Errorf("%+v", r)
		}
		stop := nodetest.PingSteadily(devices)
		a.Kill()
		b.Kill()
		time.Sleep(5 * time.Second)
		if _, gap := stop(); gap > 2*time.Second {
			t.Errorf("longest gap %v", gap)
		}
		if at := nodetest.Count(t, devices, a, b, s); at["s"] != 12 {
			t.Errorf("devices at %v", at)
		}
		a.Start()
		b.Start()
		w.WaitReady(10*time.Second, a, b, s)
		if at := nodetest.Count(t, devices, a, b, s); at["s"] != 12 {
			t.Errorf("devices flap back: %v", at)
		}
		stop = nodetest.PingSteadily(devices)
		time.Sleep(150 * time.Second)
		if lost, gap := stop(); lost > 0 {
			t.Errorf("%d pings lost, longest gap %v, on the way back", lost, gap)
		}
		if at := nodetest.Count(t, devices, a, b, s); at["s"] > 0 {
			t.Errorf("devices at %v", at)
		}
		nodetest.AtRest(t, devices, a, b, s)
	})
}

// The standby takes devices for which the active gateways have no room, also after one of them died.
func TestStandbyTakesTheOverflow(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestDemoteAndPromote")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1003)
		a, b, s := twoAndStandby(t, w, nodetest.Capacity(4))
		devices := nodetest.Connected(t, w, 12, a)
		at := nodetest.Count(t, devices, a, b, s)
		if at["a"] > 4 || at["b"] > 4 || at["s"] < 4 {
			t.Errorf("devices at %v", at)
		}
		stop := nodetest.PingSteadily(devices)
		a.Kill()
		time.Sleep(5 * time.Second)
		if _, gap := stop(); gap > 2*time.Second {
			t.Errorf("longest gap %v", gap)
		}
		if at := nodetest.Count(t, devices, a, b, s); at["b"] > 4 || at["s"] < 8 {
			t.Errorf("devices at %v", at)
		}
		nodetest.AtRest(t, devices, b, s)
	})
}

// A gateway that becomes a standby moves its devices without a lost ping. One that becomes active takes some.
func TestDemoteAndPromote(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1004)
		a, b, s := twoAndStandby(t, w)
		devices := nodetest.Connected(t, w, 12, a)
		stop := nodetest.PingSteadily(devices)
		ctx := context.Background()
		if r, err := s.API().Gateways.SetRole(ctx, "a", api.RoleChange{Role: api.Standby}); err != nil || r.Warning != "" ||
			r.Gateway.Role != api.Standby {
			t.Fatalf("%+v, %v", r, err)
		}
		time.Sleep(5 * time.Second)
		if at := nodetest.Count(t, devices, a, b, s); at["b"] != 12 {
			t.Errorf("devices at %v", at)
		}
		if _, err := s.API().Gateways.SetRole(ctx, "b", api.RoleChange{Role: api.Standby}); err == nil {
			t.Error("the last active gateway was demoted")
		}
		if _, err := a.API().Gateways.SetRole(ctx, "s", api.RoleChange{Role: api.Active}); err != nil {
			t.Error(err)
		}
		if _, err := a.API().Gateways.SetRole(ctx, "b", api.RoleChange{Role: api.Standby}); err != nil {
			t.Error(err)
		}
		time.Sleep(5 * time.Second)
		if at := nodetest.Count(t, devices, a, b, s); at["s"] != 12 {
			t.Errorf("devices at %v", at)
		}
		if lost, gap := stop(); lost > 0 {
			t.Errorf("%d pings lost, longest gap %v", lost, gap)
		}
		a.Kill()
		time.Sleep(5 * time.Second)
		if _, err := s.API().Gateways.SetRole(ctx, "a", api.RoleChange{Role: api.Active}); err == nil ||
			!strings.Contains(err.Error(), "not connected") {
			t.Errorf("a gateway that is gone was promoted: %v", err)
		}
		r, err := s.API().Gateways.SetRole(ctx, "a", api.RoleChange{Role: api.Active, Force: true})
		if err != nil || r.Warning == "" {
			t.Errorf("%+v, %v", r, err)
		}
		a.Start()
		w.WaitReady(10*time.Second, a, b, s)
		if r := nodetest.Listed(t, b, "a"); r.Role != api.Active {
			t.Errorf("it came back as %+v", r)
		}
		nodetest.AtRest(t, devices, a, b, s)
	})
}

// A change that an administrator makes to a gateway, from another one, applies at once and after restarts, until a new
// flag at its start overrides it.
func TestChangeGateway(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1005)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		b.Start()
		w.WaitReady(10*time.Second, a, b)
		ctx := context.Background()
		name, public, n := "berlin", "vpn.example.org:51820", 7
		g, err := a.API().Gateways.ChangeGateway(ctx, "b", api.GatewayChange{Name: &name, Public: &public, Capacity: &n})
		if err != nil || g.Name != name || g.Public != public || g.Capacity != n {
			t.Fatalf("%+v, %v", g, err)
		}
		check := func(when, name, public string, n int) {
			t.Helper()
			time.Sleep(time.Second)
			g := nodetest.Listed(t, a, name)
			if g.Public != public || g.Capacity != n {
				t.Errorf("%s: %+v", when, g)
			}
			st, err := b.Status(ctx)
			if err != nil || st.Gateway != name {
				t.Errorf("%s: it calls itself %q, %v", when, st.Gateway, err)
			}
		}
		check("at once", name, public, n)
		if _, e := w.Enrol(b, "laptop"); e.Endpoint != public {
			t.Errorf("devices are told %s", e.Endpoint)
		}
		restart := func(change ...func(*node.Config)) {
			b.Stop()
			b.Start(change...)
			w.WaitReady(10*time.Second, a, b)
		}
		restart()
		check("after a restart", name, public, n)
		restart(nodetest.Capacity(9))
		check("told another capacity", name, public, 9)
		restart(nodetest.Capacity(9))
		check("told the same again", name, public, 9)
		n = 11
		if _, err := b.API().Gateways.ChangeGateway(ctx, "berlin", api.GatewayChange{Capacity: &n}); err != nil {
			t.Error(err)
		}
		restart(nodetest.Capacity(9), func(c *node.Config) { c.Name = "munich"; c.Public = "192.0.2.1:1" })
		check("told another name and address", "munich", "192.0.2.1:1", 11)
		restart(nodetest.Capacity(9))
		check("told nothing of them", "b", fmt.Sprintf("%s:%d", b.Addr, nodetest.DevicePort), 11)
		for _, bad := range []api.GatewayChange{
			{Name: ptr("a")},
			{Name: ptr("")},
			{Name: ptr("a b")},
			{Public: ptr("x")},
			{Public: ptr("")},
			{Capacity: new(int)},
		} {
			if _, err := a.API().Gateways.ChangeGateway(ctx, "b", bad); err == nil {
				t.Errorf("%+v was taken", bad)
			}
		}
	})
}

func ptr(s string) *string { return &s }

// A gateway that joins with a standby token is a standby, also after a restart without the token.
func TestStandbyByToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1006)
		a, s := w.Gateway(1, "a"), w.Gateway(2, "s")
		a.Start()
		w.WaitReady(10*time.Second, a)
		made, err := a.API().Trust.CreateToken(context.Background(), api.NewJoinToken{Standby: true})
		if err != nil {
			t.Fatal(err)
		}
		token, err := membership.ParseJoinToken(made.Secret)
		if err != nil {
			t.Fatal(err)
		}
		s.Start(func(c *node.Config) { c.Key, c.Token = nil, &token })
		w.WaitReady(10*time.Second, a, s)
		for range 2 {
			if r := nodetest.Listed(t, a, "s"); r.Role != api.Standby {
				t.Errorf("%+v", r)
			}
			s.Stop()
			s.Start()
			w.WaitReady(10*time.Second, a, s)
		}
	})
}
