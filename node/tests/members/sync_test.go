package members

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/nodetest"
)

func syncOf(t *testing.T, g *nodetest.Gateway) api.Sync {
	t.Helper()
	s, err := g.API().Conflicts.SyncStatus(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// replicationProblems returns what the gateways report about each other's replicas.
func replicationProblems(t *testing.T, gateways ...*nodetest.Gateway) (found []api.Check) {
	for _, g := range gateways {
		for _, p := range nodetest.Must(g.Status(t.Context())).Problems {
			if strings.HasPrefix(p.Name, "replication") || p.Name == "revocation-pending" {
				found = append(found, p)
			}
		}
	}
	return found
}

// inStep reports whether a gateway sees all others in sync.
func inStep(t *testing.T, gateways ...*nodetest.Gateway) bool {
	for _, g := range gateways {
		for _, p := range syncOf(t, g).Peers {
			if !p.InSync || p.Behind > 0 || p.Ahead > 0 || p.Differs {
				return false
			}
		}
	}
	return true
}

func objectsText(list *api.SyncObjects) string {
	var all []string
	for _, o := range cmp.Or(list, &api.SyncObjects{}).Objects {
		all = append(all, fmt.Sprintf("%s %s %s %v at %s", o.Kind, o.Name, o.Change, o.Fields, o.Gateway))
	}
	return strings.Join(all, "; ")
}

// One of three gateways is offline: a change is reported to be on two, and the lag raises an alert that ends with it.
func TestSyncStatus(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 41)
		a, b, c := nodetest.Three(t, w)
		w.Wait("in step", 10*time.Second, func() bool { return inStep(t, a, b, c) })
		before := a.API().Position()
		w.Enrol(a, "laptop")
		if s, ok := a.API().Stored(ctx, before); !ok || s.On < 2 || s.Of != 3 {
			t.Errorf("stored on %+v, %v", s, ok)
		}
		if s, ok := a.API().Stored(ctx, a.API().Position()); ok {
			t.Errorf("nothing has changed and it is stored on %+v", s)
		}
		r, err := a.API().Conflicts.Resync(ctx, "b")
		if err != nil || r != (api.Resynced{}) {
			t.Errorf("equal gateways exchanged %+v, %v", r, err)
		}
		if _, err := a.API().Conflicts.Resync(ctx, "nobody"); err == nil {
			t.Error("exchange with nobody")
		}
		if _, err := a.API().Conflicts.Resync(ctx, "a"); err == nil {
			t.Error("exchange with itself")
		}

		w.Wait("c has reported the laptop", 10*time.Second, func() bool { return inStep(t, a) })
		c.Disconnect()
		time.Sleep(5 * time.Second)
		w.Enrol(a, "phone")
		time.Sleep(40 * time.Second)
		s := syncOf(t, a)
		if len(s.Peers) != 2 || s.Peers[1].Name != "c" || s.Peers[1].Linked || s.Peers[1].Behind == 0 || !s.Peers[0].InSync {
			t.Errorf("peers %+v", s.Peers)
		}
		if got := objectsText(s.Peers[1].Lacks); got != "device phone added [] at a" || s.Peers[0].Lacks != nil {
			t.Errorf("c lacks %q, and b %+v", got, s.Peers[0].Lacks)
		}
		if _, err := a.API().Conflicts.Resync(ctx, "c"); err == nil {
			t.Error("exchange with one that is away")
		}
		c.Reconnect()
		w.Wait("in step again", 30*time.Second, func() bool { return inStep(t, a, b, c) })
		time.Sleep(5 * time.Second)
		if found := replicationProblems(t, a); found != nil {
			t.Errorf("problems %+v", found)
		}
	})
}

// If the other gateway is offline, a change is reported to be on one of two, after 300 ms.
func TestStoredAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 42)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		time.Sleep(time.Second)
		b.Start()
		w.WaitReady(6*time.Second, a, b)
		b.Disconnect()
		time.Sleep(5 * time.Second)
		begin, before := time.Now(), a.API().Position()
		w.Enrol(a, "laptop")
		if s, ok := a.API().Stored(context.Background(), before); !ok || s != (rpc.Stored{On: 1, Of: 2, Unreachable: 1}) {
			t.Errorf("stored on %+v, %v", s, ok)
		}
		if took := time.Since(begin); took < 300*time.Millisecond || took > 400*time.Millisecond {
			t.Errorf("answered after %v", took)
		}
		h := rpc.Handler(a.API(), nil)
		out := httptest.NewRecorder()
		h.ServeHTTP(out, httptest.NewRequest("DELETE", "/v1/devices/laptop", nil))
		if got := out.Header().Get("Gatemesh-Stored"); out.Code != 200 || got != "1/2" {
			t.Errorf("%d, stored %q: %s", out.Code, got, out.Body)
		}
	})
}

// Tombstones are deleted once all three gateways have them, or one was offline for longer than the horizon. What that
// one still has does not return.
func TestDeletionsForgotten(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 43)
		gateways := []*nodetest.Gateway{w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")}
		a, b, c := gateways[0], gateways[1], gateways[2]
		for _, g := range gateways {
			g.Start(func(cfg *node.Config) { cfg.Horizon = 2 * time.Minute })
			time.Sleep(300 * time.Millisecond)
		}
		w.WaitReady(6*time.Second, gateways...)
		deletions := func(gateways ...*nodetest.Gateway) (ns []int) {
			for _, g := range gateways {
				ns = append(ns, syncOf(t, g).Deletions)
			}
			return ns
		}
		for i := range 3 {
			w.Enrol(a, fmt.Sprint("d", i))
		}
		time.Sleep(time.Second)
		if err := a.API().Fleet.RemoveDevice(ctx, "d0"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if got := deletions(gateways...); !slices.Equal(got, []int{1, 1, 1}) {
			t.Fatalf("deletions %v", got)
		}
		w.Wait("all have forgotten d0", 2*time.Minute, func() bool { return slices.Equal(deletions(gateways...), []int{0, 0, 0}) })
		w.Wait("in step", 10*time.Second, func() bool { return inStep(t, gateways...) })

		c.Disconnect()
		time.Sleep(5 * time.Second)
		if err := b.API().Fleet.RemoveDevice(ctx, "d1"); err != nil {
			t.Fatal(err)
		}
		name := "kept"
		if _, err := c.API().Fleet.ChangeDevice(ctx, "d2", api.DeviceChange{Name: &name}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Second)
		if got := deletions(a, b); !slices.Equal(got, []int{1, 1}) {
			t.Fatalf("c does not have it: deletions %v", got)
		}
		w.Wait("forgotten without c", 2*time.Minute, func() bool { return slices.Equal(deletions(a, b), []int{0, 0}) })
		c.Reconnect()
		w.Wait("in step again", time.Minute, func() bool { return inStep(t, gateways...) })
		for _, g := range gateways {
			if _, err := g.API().Fleet.ShowDevice(ctx, "d1"); err == nil {
				t.Errorf("%s: d1 came back", g.Name)
			}
			if _, err := g.API().Fleet.ShowDevice(ctx, "kept"); err != nil {
				t.Errorf("%s: what c wrote alone: %v", g.Name, err)
			}
		}
		w.Enrol(c, "d1")
		time.Sleep(time.Second)
		if _, err := a.API().Fleet.ShowDevice(ctx, "d1"); err != nil {
			t.Error(err)
		}
		w.Wait("no problem of replication is left", 10*time.Second, func() bool {
			return replicationProblems(t, gateways...) == nil
		})
	})
}

// During a split both sides rename one device, and each adds a device with the same name. Afterwards all gateways list
// the same conflicts, and resolving one at a gateway resolves it at all.
func TestConflictsAfterASplit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := context.Background()
		w := nodetest.New(t, 5)
		a, b, c := nodetest.Three(t, w)
		all := []*nodetest.Gateway{a, b, c}
		w.Enrol(a, "phone")
		time.Sleep(time.Second)
		w.Split(nodetest.Addrs(c.Addr), nodetest.Addrs(a.Addr, b.Addr))
		time.Sleep(time.Second)
		rename := func(g *nodetest.Gateway, name string) {
			if _, err := g.API().Fleet.ChangeDevice(ctx, "phone", api.DeviceChange{Name: &name}); err != nil {
				t.Fatal(err)
			}
		}
		rename(a, "left")
		time.Sleep(time.Second)
		rename(c, "right")
		w.Enrol(b, "new")
		w.Enrol(c, "new")
		time.Sleep(48 * time.Second)
		w.Unsplit(nodetest.Addrs(c.Addr), nodetest.Addrs(a.Addr, b.Addr))

		var lists [3][]api.Conflict
		list := func(want int) func() bool {
			return func() bool {
				for i, g := range all {
					l, err := g.API().Conflicts.ListConflicts(ctx)
					if err != nil {
						t.Fatal(err)
					}
					lists[i] = l
				}
				return len(lists[0]) == want && reflect.DeepEqual(lists[0], lists[1]) && reflect.DeepEqual(lists[0], lists[2])
			}
		}
		t.Log("all list the same after", w.Wait("the same conflicts everywhere", 10*time.Second, list(2)))
		x := lists[0][0]
		if x.Reason != "overwritten" || x.Kind != "device" || x.Name != "right" || x.Field != "name" ||
			x.Stands.Value != "right" || x.Stands.Gateway != "c" || x.Other.Value != "left" || x.Other.Gateway != "a" || x.Other.At == nil {
			t.Errorf("got %+v", x)
		}
		same := lists[0][1]
		if same.Reason != "same name" || same.Name != "new" || len(same.IDs) != 2 {
			t.Errorf("got %+v", same)
		}
		var refused *fault.Error
		if _, err := b.API().Conflicts.ResolveConflict(ctx, same.ID, api.Resolution{Take: api.TakeOther}); !errors.As(err, &refused) || !strings.Contains(refused.Hint, same.IDs[1]) {
			t.Error(err)
		}
		if shown, err := b.API().Conflicts.ShowConflict(ctx, x.ID[:8]); err != nil || shown.ID != x.ID {
			t.Errorf("got %+v, %v", shown, err)
		}
		if _, err := b.API().Conflicts.ResolveConflict(ctx, x.ID[:8], api.Resolution{Take: api.TakeOther}); err != nil {
			t.Fatal(err)
		}
		w.Wait("the conflict to end everywhere", 10*time.Second, list(1))
		if d, err := c.API().Fleet.ShowDevice(ctx, "left"); err != nil || d.Name != "left" {
			t.Error(d, err)
		}
		addresses, err := c.API().Conflicts.ListAddresses(ctx)
		if err != nil || len(addresses) != 6 || !addresses[0].Keeps || addresses[0].Contested || !strings.HasPrefix(addresses[0].Address, "100.") {
			t.Errorf("%v, %+v", err, addresses)
		}
	})
}
