package members

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// ringAt returns the keys as a gateway reports them.
func ringAt(t *testing.T, g *nodetest.Gateway) api.KeyRing {
	t.Helper()
	r, err := g.API().Trust.KeyRing(context.Background())
	if err != nil {
		t.Fatalf("%s: %v", g.Name, err)
	}
	return r
}

// oneKey reports whether all gateways have and use the same single key of each kind.
func oneKey(t *testing.T, gateways ...*nodetest.Gateway) bool {
	t.Helper()
	first := ""
	for _, g := range gateways {
		r := ringAt(t, g)
		ids := ""
		for _, k := range r.Keys {
			ids += k.ID
			if k.Held != len(gateways) || k.Used != len(gateways) || k.State != api.KeyInUse {
				return false
			}
		}
		if first == "" {
			first = ids
		}
		if len(r.Keys) != 2 || ids != first {
			return false
		}
	}
	return true
}

func rotate(t *testing.T, g *nodetest.Gateway, behind ...string) {
	t.Helper()
	for _, kind := range []string{api.KeyGossip, api.KeyCluster} {
		if _, err := g.API().Trust.RotateKey(context.Background(), kind, api.Rotation{Skip: behind}); err != nil {
			t.Fatalf("rotate %s at %s: %v", kind, g.Name, err)
		}
	}
}

// Both keys are rotated while a gateway is offline. No ping is lost, and the old keys stay valid for the gateway that
// is offline. It returns by itself, also after two rotations that skipped it, and with an outdated --key.
func TestRotate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 21)
		a, b, c := nodetest.Three(t, w)
		c.Kill()
		w.Wait("c is gone", 5*time.Second, func() bool { return a.Ready(2) && b.Ready(2) })
		var devices []*nodetest.Device
		for i := 1; i <= 4; i++ {
			d := w.Device(i, fmt.Sprintf("d%d", i), a, b)
			w.Wait("a reply", 2*time.Second, func() bool { return d.Ping(nodetest.Inner, 100*time.Millisecond) })
			devices = append(devices, d)
		}
		lost := 0
		ping := func(during time.Duration) {
			for end := time.Now().Add(during); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
				for _, d := range devices {
					if !d.Ping(nodetest.Inner, time.Second) {
						lost++
					}
				}
			}
		}
		old := nodetest.ClusterKey(t, a)
		rotate(t, a)
		ping(15 * time.Second)
		for _, g := range []*nodetest.Gateway{a, b} {
			r := ringAt(t, g)
			for i, s := range r.Status {
				if !s.Rotating || len(s.WaitingFor) != 1 || s.WaitingFor[0].Name != "c" || s.WaitingFor[0].Online {
					t.Errorf("%s: %+v", g.Name, s)
				}
				if k := r.Keys[2*i]; len(r.Keys) != 4 || k.State != api.KeyInUse || k.Used != 2 || k.Of != 3 || r.Keys[2*i+1].State != api.KeyOld {
					t.Errorf("%s: %+v", g.Name, r.Keys)
				}
			}
			if nodetest.ClusterKey(t, g) == old {
				t.Errorf("%s shows the old key", g.Name)
			}
		}
		c.Start()
		w.WaitReady(10*time.Second, a, b, c)
		took := w.Wait("one key again", 20*time.Second, func() bool { return oneKey(t, a, b, c) })
		t.Logf("one key of each kind %v after the third was back", took)
		ping(5 * time.Second)

		c.Kill()
		for range 2 {
			rotate(t, b, "c")
			ping(15 * time.Second)
		}
		if r := ringAt(t, a); len(r.Keys) != 2 || r.Status[0].Rotating || r.Status[1].Rotating {
			t.Errorf("with one left behind: %+v", r)
		}
		c.Start() // with the very first cluster key
		w.WaitReady(10*time.Second, a, b, c)
		w.Wait("one key again", 20*time.Second, func() bool { return oneKey(t, a, b, c) })
		ping(5 * time.Second)
		if lost > 0 {
			t.Errorf("%d pings lost", lost)
		}

		late := w.Gateway(4, "late")
		time.Sleep(time.Minute) // it is said once a minute
		complaints := w.Logged("encrypted with an unknown key")
		late.Start(func(cfg *node.Config) { k := nodetest.ClusterKey(t, b); cfg.Key = &k })
		w.WaitReady(10*time.Second, a, b, c, late)
		time.Sleep(10 * time.Second)
		if w.Logged("encrypted with an unknown key") != complaints {
			t.Error("some gossip under a key that no longer holds")
		}
		foreign := w.Gateway(5, "foreign")
		foreign.Start(func(cfg *node.Config) { cfg.Join = a.Addr.String() })
		if err := foreign.Ended(10 * time.Second); err == nil || !strings.Contains(err.Error(), "another key") {
			t.Errorf("joined with a key that no longer holds: %v", err)
		}
	})
}

// Both sides of a split rotate the keys, one of them with --force. After the split they are one cluster again.
func TestRotateOnTwoSides(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestRotate")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 22)
		a, b, c := nodetest.Three(t, w)
		w.Split(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr, c.Addr))
		w.Wait("the split is seen", 5*time.Second, func() bool { return a.Ready(1) && b.Ready(2) && c.Ready(2) })
		time.Sleep(time.Minute)
		rotate(t, a, "b", "c")
		rotate(t, b)
		rotate(t, b, "a")
		rotate(t, c)
		time.Sleep(time.Minute)
		if r := ringAt(t, a); len(r.Keys) != 2 {
			t.Errorf("a, which left all others behind, has %+v", r.Keys)
		}
		w.Unsplit(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr, c.Addr))
		w.WaitReady(15*time.Second, a, b, c)
		took := w.Wait("one key of each kind", 30*time.Second, func() bool { return oneKey(t, a, b, c) })
		t.Logf("one key of each kind %v after healing", took)
		w.Wait("the gossip holds", 20*time.Second, func() bool { return a.Ready(3) && b.Ready(3) && c.Ready(3) })
	})
}

// All members refuse an evicted gateway at once, and its devices move to them. It stops with the reason. Neither a
// restart nor the keys that it knows let it or another gateway in.
func TestEvict(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 23)
		a, b, c := nodetest.Three(t, w)
		ctx := context.Background()
		var devices []*nodetest.Device
		for i := 1; i <= 6; i++ {
			d := w.Device(i, fmt.Sprintf("d%d", i), c, c)
			w.Wait("a reply", 2*time.Second, func() bool { return d.Ping(nodetest.Inner, 100*time.Millisecond) })
			time.Sleep(100 * time.Millisecond)
			devices = append(devices, d)
		}
		old := nodetest.ClusterKey(t, a)
		for ref, code := range map[string]fault.Code{"a": fault.Invalid, "nobody": fault.NotFound} {
			var refused *fault.Error
			if _, err := a.API().Trust.EvictGateway(ctx, ref, api.EvictOptions{}); !errors.As(err, &refused) || refused.Code != code || refused.Hint == "" {
				t.Errorf("evict %s at a: %v", ref, err)
			}
		}
		e, err := a.API().Trust.EvictGateway(ctx, "c", api.EvictOptions{})
		if err != nil {
			t.Fatal(err)
		}
		if e.Name != "c" || e.By != "a" || len(e.Written) < 6 || len(e.Exposed) == 0 {
			t.Errorf("evicted: %+v", e)
		}
		gone := func() bool {
			for _, g := range []*nodetest.Gateway{a, b} {
				list, err := g.API().Gateways.ListGateways(ctx)
				if err != nil || len(list) != 2 || !g.Ready(2) {
					return false
				}
			}
			return true
		}
		took := w.Wait("refused by all", time.Second, gone)
		t.Logf("refused by all after %v", took)
		w.Wait("it refuses changes, which nobody would have", time.Second, func() bool {
			_, err := c.API().Trust.CreateToken(ctx, api.NewJoinToken{})
			return err != nil && strings.Contains(err.Error(), "refuses changes")
		})
		if longest := nodetest.LongestSilence(devices, 3*time.Second); longest > time.Second {
			t.Errorf("a device was silent for %v", longest)
		}
		if at := nodetest.Count(t, devices, a, b); at["a"]+at["b"] != len(devices) {
			t.Errorf("devices are at %v", at)
		}
		w.Wait("new keys", 10*time.Second, func() bool { return oneKey(t, a, b) })
		if nodetest.ClusterKey(t, a) == old {
			t.Error("the cluster key still holds")
		}

		ended := func() {
			t.Helper()
			err := c.Ended(10 * time.Second)
			var hint *fault.Error
			if err == nil || !strings.Contains(err.Error(), "evicted") || !errors.As(err, &hint) {
				t.Errorf("it ended with %v", err)
			}
		}
		ended()
		c.Start()
		ended()
		c.Start(func(cfg *node.Config) { cfg.Join, cfg.ForgetEviction = b.Addr.String(), true })
		ended()
		if !gone() {
			t.Error("it is back")
		}
		var refused *fault.Error
		if _, err := b.API().Trust.EvictGateway(ctx, "c", api.EvictOptions{}); !errors.As(err, &refused) || refused.Code != fault.Exists {
			t.Errorf("evicted twice: %v", err)
		}
		if all, err := b.API().Trust.ListEvictions(ctx); err != nil || len(all) != 1 || all[0].Name != "c" || len(all[0].Written) < 6 {
			t.Errorf("evictions at b: %+v, %v", all, err)
		}

		again := w.Gateway(3, "c") // the same host with an empty directory
		again.Start(func(cfg *node.Config) { cfg.Key, cfg.Join = &old, a.Addr.String() })
		if err := again.Ended(10 * time.Second); err == nil || !strings.Contains(err.Error(), "another key") {
			t.Errorf("joined with the old key: %v", err)
		}
		again.Start(func(cfg *node.Config) { k := nodetest.ClusterKey(t, b); cfg.Key, cfg.Join = &k, a.Addr.String() })
		w.WaitReady(10*time.Second, a, b, again)
	})
}

// During a split a gateway is evicted on one side, and admits a new gateway on the other. After the split the new one
// is suspended and sends nothing to devices, until a member admits it again.
func TestEvictAcrossSplit(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestEvict")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 24)
		a, b, c := nodetest.Three(t, w)
		ctx := context.Background()
		w.Split(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		w.Wait("the split is seen", 5*time.Second, func() bool { return a.Ready(2) && b.Ready(2) && c.Ready(1) })
		x := w.Gateway(4, "x")
		w.Split(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(x.Addr))
		x.Start(func(cfg *node.Config) { cfg.Join = c.Addr.String() })
		w.WaitReady(10*time.Second, c, x)
		if _, err := a.API().Trust.EvictGateway(ctx, "c", api.EvictOptions{}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		w.Unsplit(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr, x.Addr))
		if err := c.Ended(30 * time.Second); err == nil || !strings.Contains(err.Error(), "evicted") {
			t.Errorf("c ended with %v", err)
		}
		time.Sleep(20 * time.Second)
		if !a.Ready(2) || !b.Ready(2) {
			t.Error("x is a member, and only an evicted gateway admitted it")
		}
		known := func(g *nodetest.Gateway) string {
			all, err := g.API().Trust.ListEvictions(ctx)
			if err != nil || len(all) != 1 || len(all[0].Suspended) != 1 {
				t.Fatalf("evictions at %s: %+v, %v", g.Name, all, err)
			}
			return all[0].Suspended[0].ID
		}
		id := known(a)
		if id != known(b) {
			t.Error("they name different gateways")
		}
		var refused *fault.Error
		if _, err := a.API().Trust.ReadmitGateway(ctx, "c"); !errors.As(err, &refused) || refused.Code != fault.NotFound {
			t.Errorf("an evicted one admitted again: %v", err)
		}
		if _, err := a.API().Trust.ReadmitGateway(ctx, id[:8]); err != nil {
			t.Error(err)
		}
		w.WaitReady(20*time.Second, a, b, x)
		w.Wait("new keys", 20*time.Second, func() bool { return oneKey(t, a, b, x) })
	})
}

func awaitsEpoch(t *testing.T, g *nodetest.Gateway) bool {
	st, err := g.Status(t.Context())
	return err == nil && slices.ContainsFunc(st.Problems, func(c api.Check) bool { return c.Name == "epoch-awaited" })
}

// awaiting returns a gateway that awaits an eviction, and the only gateway that has the eviction's data, which has joined afterwards.
func awaiting(t *testing.T, w *nodetest.World) (away, newcomer *nodetest.Gateway) {
	a, away, stolen := nodetest.Three(t, w)
	time.Sleep(time.Second)
	away.Stop()
	stolen.Stop()
	nodetest.Must(a.API().Trust.EvictGateway(t.Context(), stolen.Name, api.EvictOptions{}))
	w.Enrol(a, "meanwhile")
	newcomer = w.Gateway(4, "newcomer")
	newcomer.Start(func(cfg *node.Config) { k := nodetest.ClusterKey(t, a); cfg.Key, cfg.Join = &k, a.Addr.String() })
	w.WaitReady(15*time.Second, a, newcomer)
	a.Stop()
	newcomer.Disconnect()
	away.Start()
	w.WaitReady(15*time.Second, away)
	nodetest.NoError(t, away.Store().Learn(nodetest.IDOf(newcomer), newcomer.Store().Epochs().Chain.Encode())) // as from a hello
	w.Wait("the eviction is awaited", time.Minute, func() bool { return awaitsEpoch(t, away) })
	return away, newcomer
}

func TestReturningMemberTakesTheBaseOfANewcomer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 38)
		away, newcomer := awaiting(t, w)
		newcomer.Reconnect()
		w.Wait("the data has arrived", 2*time.Minute, func() bool { return !awaitsEpoch(t, away) })
		w.WaitReady(time.Minute, away, newcomer)
		if devices := nodetest.Must(away.API().Fleet.ListDevices(t.Context())); len(devices) != 1 {
			t.Errorf("devices: %+v", devices)
		}
	})
}

// The store of a gateway that awaits an epoch cannot make a new member. The gateway says what to do instead.
func TestLostKeyWhileAwaitingAnEpoch(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestNewKeyKeepsNoRemovedDevice")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 39)
		away, _ := awaiting(t, w)
		away.Stop()
		nodetest.NoError(t, os.Remove(filepath.Join(away.Dir(), "node.key")))
		away.Start(func(cfg *node.Config) { cfg.Key, cfg.Replace = nil, away.Name })
		if err := away.Ended(10 * time.Second); err == nil || !strings.Contains(err.Error(), "cannot be used with a new key") {
			t.Error(err)
		}
	})
}

// A renewal makes the issuer's data that of all members, so the data must not be that of an old backup.
func TestRestoredGatewayRenewsOnlyWhenAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, ctx := nodetest.New(t, 40), t.Context()
		a, b, c := nodetest.Three(t, w)
		var backup bytes.Buffer
		nodetest.NoError(t, a.API().Backup.Backup(ctx, &backup))
		for _, g := range []*nodetest.Gateway{a, b, c} {
			g.Stop()
		}
		dir := t.TempDir()
		nodetest.Must(node.RestoreInto(ctx, node.Config{Data: dir, Name: "r"}, &backup))
		r := w.Gateway(5, "r")
		r.Start(func(cfg *node.Config) { cfg.Data, cfg.Key = dir, nil })
		time.Sleep(20 * time.Second)
		_, evict := r.API().Trust.EvictGateway(ctx, c.Name, api.EvictOptions{})
		_, rotate := r.API().Trust.RotateKey(ctx, api.KeyAll, api.Rotation{})
		for _, err := range []error{evict, rotate} {
			if err == nil || !strings.Contains(err.Error(), "restored from a backup") {
				t.Error(err)
			}
		}
		nodetest.Must(r.API().Trust.RemoveGateway(ctx, a.Name))
		nodetest.Must(r.API().Trust.RemoveGateway(ctx, b.Name))
		nodetest.Must(r.API().Trust.EvictGateway(ctx, c.Name, api.EvictOptions{}))
	})
}

// Replacing all keys is reviewed like an eviction.
func TestReviewOfNewKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, ctx := nodetest.New(t, 41), t.Context()
		a, b, c := nodetest.Three(t, w)
		time.Sleep(time.Minute)
		since := time.Now()
		nodetest.Must(a.API().Accounts.AddUser(ctx, api.NewUser{Name: "eve", Role: api.RoleAdmin, Password: "korrekt pferd", Groups: []string{"ops"}}))
		w.Split(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		time.Sleep(5 * time.Second)
		w.Enrol(c, "late")
		review := nodetest.Must(a.API().Trust.RotateKey(ctx, api.KeyAll, api.Rotation{Since: since, Skip: []string{c.Name}})).Review
		if review == nil || !slices.Equal(review.Groups, []string{"eve ops"}) || !slices.Equal(review.Passwords, []string{"eve"}) {
			t.Errorf("%+v", review)
		}
		w.Unsplit(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		w.Wait("the late change is listed", time.Minute, func() bool {
			all := nodetest.Must(b.API().Trust.ListEvictions(ctx))
			return len(all) == 1 && all[0].ID == "" && slices.ContainsFunc(all[0].Late, func(x api.WrittenRecord) bool { return x.Name == "late" })
		})
	})
}
