package members

import (
	"context"
	"crypto/ed25519"
	"errors"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/nodetest"
)

// at returns the address of a gateway and its adoption code.
func at(t *testing.T, g *nodetest.Gateway) api.AdoptionTarget {
	t.Helper()
	c, err := g.API().Trust.AdoptionCode(context.Background(), api.AdoptionCodeQuery{})
	if err != nil {
		t.Fatal(err)
	}
	return api.AdoptionTarget{Address: g.Addr.String(), Code: c.Code, Fingerprint: c.Fingerprint}
}

func TestGatewayAdd(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		b.Start()
		w.WaitReady(15*time.Second, a, b)
		w.Enrol(a, "laptop")
		x := nodetest.Alone(w, 3, "x")
		w.Enrol(x, "phone")
		w.Enrol(x, "tablet")

		old := keyOf(t, x)
		none := api.AdoptionTarget{Address: x.Addr.String(), Code: membership.NewAdoptionCode().String()}
		if _, err := a.API().Trust.InspectGateway(ctx, none); !nodetest.Refused(err, "has not shown an adoption code") {
			t.Errorf("before a code was shown: %v", err)
		}
		where := at(t, x)
		found, err := a.API().Trust.InspectGateway(ctx, where)
		if err != nil || found.Name != "x" || found.Devices != 2 || found.Gateways != 1 || found.Connected != 0 ||
			found.Fingerprint != where.Fingerprint {
			t.Fatalf("%+v, %v", found, err)
		}
		if _, err := a.API().Trust.InspectGateway(ctx, none); !nodetest.Refused(err, "wrong adoption code") {
			t.Errorf("wrong code: %v", err)
		}
		if _, err := a.API().Trust.AddGateway(ctx, api.AdoptionTarget{Address: where.Address, Code: where.Code}); !nodetest.Refused(err,
			"no fingerprint") {
			t.Errorf("unseen: %v", err)
		}
		other := where
		other.Fingerprint = at(t, b).Fingerprint
		if _, err := a.API().Trust.AddGateway(ctx, other); !nodetest.Refused(err, "has the fingerprint "+where.Fingerprint) {
			t.Errorf("another one: %v", err)
		}
		if _, err := a.API().Trust.InspectGateway(ctx, at(t, b)); !nodetest.Refused(err, "already in this cluster") {
			t.Errorf("its own member: %v", err)
		}

		type result struct {
			api.AddedGateway
			error
		}
		done := make(chan result, 1)
		go func() {
			r, err := a.API().Trust.AddGateway(ctx, where)
			done <- result{r, err}
		}()
		x.RestartAfterReset()
		r := <-done
		if r.error != nil || !r.Joined || r.Name != "x" {
			t.Fatalf("%+v", r)
		}
		w.WaitReady(15*time.Second, a, b, x)
		s, err := x.Status(ctx)
		if err != nil || s.ID != r.ID || s.Devices != 1 || s.ID == where.Fingerprint {
			t.Errorf("%+v, %v; want id %s", s, err, r.ID)
		}
		for name, dir := range map[string]bool{"store": true, "node.key": false, "adoption-code": false} {
			if st, err := os.Stat(filepath.Join(r.Saved, name)); err != nil || st.IsDir() != dir {
				t.Errorf("saved %s: %v", name, err)
			}
		}
		if st, err := os.Stat(r.Saved); err != nil || st.Mode().Perm() != 0o700 {
			t.Errorf("%v, %v", st.Mode(), err)
		}
		if tokens, err := a.API().Trust.ListTokens(ctx); err != nil || len(tokens) != 1 || tokens[0].State != api.TokenUsed {
			t.Errorf("%+v, %v", tokens, err)
		}
		// The code is used up.
		if _, err := b.API().Trust.InspectGateway(ctx, api.AdoptionTarget{Address: where.Address, Code: where.Code}); !nodetest.Refused(err,
			"has not shown an adoption code") {
			t.Errorf("the code again: %v", err)
		}
		x.Stop()
		x.Start(func(c *node.Config) { c.Key = &old; c.Pool = netip.MustParsePrefix("10.9.0.0/16") }) // flags of before
		w.WaitReady(15*time.Second, a, b, x)
	})
}

// keyOf returns the key of a gateway's cluster.
func keyOf(t *testing.T, g *nodetest.Gateway) membership.ClusterKey {
	t.Helper()
	text, err := g.API().Trust.ClusterKey(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	k, err := membership.ParseClusterKey(text.Key)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// A gateway that refuses to be adopted stays as it is.
func TestGatewayAddRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a := w.Gateway(1, "a")
		a.Start()
		w.WaitReady(15*time.Second, a)
		x := nodetest.Alone(w, 3, "x")
		where := at(t, x)

		// renewed meanwhile
		c, err := x.API().Trust.AdoptionCode(ctx, api.AdoptionCodeQuery{Renew: true})
		if err != nil || c.Code == where.Code {
			t.Fatalf("%+v, %v", c, err)
		}
		if _, err := a.API().Trust.AddGateway(ctx, where); !nodetest.Refused(err, "wrong adoption code") {
			t.Errorf("the old code: %v", err)
		}
		// wrong codes, until every code is refused, even the right one
		where.Code = c.Code
		for range 4 {
			wrong := where
			wrong.Code = membership.NewAdoptionCode().String()
			if _, err := a.API().Trust.InspectGateway(ctx, wrong); !nodetest.Refused(err, "wrong adoption code") {
				t.Errorf("wrong code: %v", err)
			}
		}
		if _, err := a.API().Trust.InspectGateway(ctx, where); !nodetest.Refused(err, "try again in 10 minutes") {
			t.Errorf("locked: %v", err)
		}
		time.Sleep(10 * time.Minute)
		if _, err := a.API().Trust.InspectGateway(ctx, where); err != nil {
			t.Errorf("ten minutes later: %v", err)
		}
		for _, bad := range []api.AdoptionTarget{
			{Address: where.Address, Code: "geheim"},
			{Address: "10.0.0.3:x", Code: where.Code},
			{Address: "", Code: where.Code},
		} {
			if _, err := a.API().Trust.InspectGateway(ctx, bad); !nodetest.Refused(err, "") {
				t.Errorf("%+v: %v", bad, err)
			}
		}
		if _, err := a.API().Trust.InspectGateway(ctx, api.AdoptionTarget{Address: "10.0.0.99", Code: where.Code}); !nodetest.Refused(err,
			"no gateway to adopt answers at 10.0.0.99") {
			t.Errorf("nobody there: %v", err)
		}

		// others are connected to it
		k := keyOf(t, x)
		y := w.Gateway(4, "y")
		y.Start(func(c *node.Config) { c.Key = &k })
		w.WaitReady(15*time.Second, x, y)
		if _, err := a.API().Trust.AddGateway(ctx, where); !nodetest.Refused(err, "1 other gateways are connected") {
			t.Errorf("connected: %v", err)
		}
		if tokens, err := a.API().Trust.ListTokens(ctx); err != nil || len(tokens) == 0 || tokens[0].State != api.TokenRevoked {
			t.Errorf("%+v, %v", tokens, err)
		}
		if !x.Ready(2) {
			t.Error("it has not stayed what it was")
		}
		where.Force = true
		done := make(chan error, 1)
		go func() { _, err := a.API().Trust.AddGateway(ctx, where); done <- err }()
		x.RestartAfterReset()
		if err := <-done; err != nil {
			t.Errorf("forced: %v", err)
		}
		w.Wait("the one that was left goes on", 15*time.Second, func() bool { return y.Ready(1) && a.Ready(2) && x.Ready(2) })
	})
}

// A gateway that is adopted by a cluster that then does not admit it returns to its old cluster.
func TestAdoptionIsReverted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a := w.Gateway(1, "a")
		a.Start()
		w.WaitReady(15*time.Second, a)
		x := nodetest.Alone(w, 3, "x")
		w.Enrol(x, "phone")
		was, err := x.Status(ctx)
		if err != nil {
			t.Fatal(err)
		}
		where, old := at(t, x), keyOf(t, x)
		done := make(chan error, 1)
		go func() { _, err := a.API().Trust.AddGateway(ctx, where); done <- err }()
		if err := x.Ended(time.Minute); !errors.Is(err, membership.ErrReset) {
			t.Fatal(err)
		}
		a.Disconnect()
		reborn := func(c *node.Config) { *c = c.Reset() }
		x.Start(reborn)
		time.Sleep(time.Minute)
		x.Stop() // and once more on the way
		if err := <-done; err != nil {
			t.Errorf("adopted: %v", err)
		}
		x.Start(func(c *node.Config) { c.Key = &old }) // as a service manager starts it
		if err := x.Ended(20 * time.Minute); !errors.Is(err, membership.ErrReset) {
			t.Fatal(err)
		}
		x.Start(reborn)
		w.Wait("what it was", 10*time.Second, func() bool { return x.Ready(1) })
		s, err := x.Status(ctx)
		if err != nil || s.ID != was.ID || s.Cluster != was.Cluster || s.Devices != 1 {
			t.Errorf("%+v, %v; it was %+v", s, err, was)
		}
		if c, err := x.API().Trust.AdoptionCode(ctx, api.AdoptionCodeQuery{}); err != nil || c.Code != where.Code {
			t.Errorf("%+v, %v", c, err)
		}

		// The cluster is back, but its rules have changed: the adoption is refused before the gateway leaves its cluster.
		a.Reconnect()
		if _, err := a.API().Settings.ChangeSettings(ctx, map[string]string{"joins": "off"}); err != nil {
			t.Fatal(err)
		}
		if _, err := a.API().Trust.AddGateway(ctx, where); !nodetest.Refused(err, "joins are switched off") || !x.Ready(1) {
			t.Errorf("joins are off: %v", err)
		}
	})
}

// invite makes a join token that only the gateway with this key can use.
func invite(ctx context.Context, at *nodetest.Gateway, key ed25519.PublicKey) (*membership.JoinToken, error) {
	id, want := gateway.IDOf(key), api.NewJoinToken{TTL: 600, Uses: 1, Label: "test"}
	made, err := at.Node.Components().Membership.IssueToken(ctx, want, cluster.Parent{}, &id)
	return &made.Secret, err
}

// A token that was made for one gateway does not admit another.
func TestTokenForAnother(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a := w.Gateway(1, "a")
		a.Start()
		w.WaitReady(15*time.Second, a)
		public, _, err := ed25519.GenerateKey(nil)
		if err != nil {
			t.Fatal(err)
		}
		token, err := invite(ctx, a, public)
		if err != nil {
			t.Fatal(err)
		}
		x := w.Gateway(2, "x")
		x.Start(func(c *node.Config) { c.Key, c.Token = nil, token })
		if err := x.Ended(time.Minute); err == nil || !strings.Contains(err.Error(),
			"the join token is for another gateway") {
			t.Errorf("%v", err)
		}
		if tokens, err := a.API().Trust.ListTokens(ctx); err != nil || len(tokens) != 1 || tokens[0].Spent != 0 {
			t.Errorf("%+v, %v", tokens, err)
		}
	})
}

// watched is a network that calls dials before each dial.
type watched struct {
	mesh.Network
	dials func()
}

func (p watched) Dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	p.dials()
	return p.Network.Dial(ctx, to)
}

// A device that is added while an adopted gateway tries to reach the cluster is not lost: nobody agreed to that.
func TestDeviceAddedDuringAdoption(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 1)
		a, x := w.Gateway(1, "a"), w.Gateway(2, "x")
		a.Start()
		w.WaitReady(15*time.Second, a)
		var adopting, added bool
		x.Start(func(c *node.Config) {
			c.Key = nil
			c.Network = watched{c.Network, func() {
				if adopting && !added {
					added = true
					w.Enrol(x, "phone")
				}
			}}
		})
		w.Wait("x is ready", 10*time.Second, func() bool { return x.Ready(1) })
		where := at(t, x)
		adopting = true
		if _, err := a.API().Trust.AddGateway(ctx, where); !nodetest.Refused(err, "it now has 1 devices, not 0") || !added {
			t.Errorf("added: %v; %v", added, err)
		}
		w.Enrol(x, "tablet") // changes are taken on
		if all, err := x.API().Fleet.ListDevices(ctx); err != nil || len(all) != 2 {
			t.Errorf("x has %+v, %v", all, err)
		}
	})
}
