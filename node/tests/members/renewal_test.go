package members

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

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
	nodetest.Must(a.EvictGateway(t.Context(), stolen.Name, api.EvictOptions{}))
	w.Enrol(a, "meanwhile")
	newcomer = w.Gateway(4, "newcomer")
	newcomer.Start(func(cfg *node.Config) { k := nodetest.ClusterKey(t, a); cfg.Key, cfg.Join = &k, a.Addr.String() })
	w.WaitReady(15*time.Second, a, newcomer)
	a.Stop()
	away.Start()
	w.Wait("the eviction is awaited", time.Minute, func() bool { return awaitsEpoch(t, away) })
	return away, newcomer
}

func TestReturningMemberTakesTheBaseOfANewcomer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 38)
		away, newcomer := awaiting(t, w)
		time.Sleep(30 * time.Second)
		if !awaitsEpoch(t, away) {
			t.Fatal("took the data of an unknown gateway unasked")
		}
		all := nodetest.Must(newcomer.ListGateways(t.Context()))
		i := slices.IndexFunc(all, func(g api.Gateway) bool { return g.Name == newcomer.Name })
		nodetest.Must(away.ReadmitGateway(t.Context(), all[i].ID))
		w.Wait("the data has arrived", 2*time.Minute, func() bool { return !awaitsEpoch(t, away) })
		w.WaitReady(time.Minute, away, newcomer)
		if devices := nodetest.Must(away.ListDevices(t.Context())); len(devices) != 1 {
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
		nodetest.NoError(t, a.Backup(ctx, &backup))
		for _, g := range []*nodetest.Gateway{a, b, c} {
			g.Stop()
		}
		dir := t.TempDir()
		nodetest.Must(node.RestoreInto(ctx, node.Config{Data: dir, Name: "r"}, &backup))
		r := w.Gateway(5, "r")
		r.Start(func(cfg *node.Config) { cfg.Data, cfg.Key = dir, nil })
		time.Sleep(20 * time.Second)
		_, evict := r.EvictGateway(ctx, c.Name, api.EvictOptions{})
		_, rotate := r.RotateKey(ctx, api.KeyAll, api.Rotation{})
		for _, err := range []error{evict, rotate} {
			if err == nil || !strings.Contains(err.Error(), "restored from a backup") {
				t.Error(err)
			}
		}
		nodetest.Must(r.RemoveGateway(ctx, a.Name))
		nodetest.Must(r.RemoveGateway(ctx, b.Name))
		nodetest.Must(r.EvictGateway(ctx, c.Name, api.EvictOptions{}))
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
		nodetest.Must(a.AddUser(ctx, api.NewUser{Name: "eve", Role: api.RoleAdmin, Password: "korrekt pferd", Groups: []string{"ops"}}))
		w.Net.Cut(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		time.Sleep(5 * time.Second)
		w.Enrol(c, "late")
		review := nodetest.Must(a.RotateKey(ctx, api.KeyAll, api.Rotation{Since: since})).Review
		if review == nil || !slices.Equal(review.Groups, []string{"eve ops"}) || !slices.Equal(review.Passwords, []string{"eve"}) {
			t.Errorf("%+v", review)
		}
		w.Net.Heal(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		w.Wait("the late change is listed", time.Minute, func() bool {
			all := nodetest.Must(b.ListEvictions(ctx))
			return len(all) == 1 && all[0].ID == "" && slices.ContainsFunc(all[0].Late, func(x api.Written) bool { return x.Name == "late" })
		})
	})
}
