package node_test

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/nodetest"
)

// copyOf returns a stopped gateway on another host, with a copy of the data directory of g.
func (f *fleet) copyOf(g *nodetest.Gateway) *nodetest.Gateway {
	synctest.Wait()
	second := f.Gateway(9, g.Name)
	if err := errors.Join(os.CopyFS(second.Dir(), os.DirFS(g.Dir())), os.Chmod(second.Dir(), 0o700)); err != nil {
		f.t.Fatal(err)
	}
	return second
}

func bothAddresses(original, second *nodetest.Gateway) string {
	return "at " + original.Addr.String() + ":7946, and as a refused copy at " + second.Addr.String() + ":7946"
}

// staysAlone fails the test unless the copy sends no datagram and no gateway goes down for a while.
func (f *fleet) staysAlone(second *nodetest.Gateway, during time.Duration) {
	f.t.Helper()
	seen, downs := tap(f.World), f.Logged("gateway down")
	time.Sleep(during)
	for _, d := range seen.take(0) {
		if d.From.Addr() == second.Addr {
			f.t.Fatalf("the copy sent a message of type %d to %v", d.Type(), d.To)
		}
	}
	if n := f.Logged("gateway down") - downs; n > 0 {
		f.t.Errorf("gateways went down %d times", n)
	}
}

func TestCopyIsRefusedAndReported(t *testing.T) {
	t.Parallel()
	withFleet(t, "beside its original", 3, 3, func(f *fleet) {
		a, c := f.gateways[0], f.last()
		second := f.copyOf(c)
		second.Skew(-time.Hour)
		f.outlastAll(unharmed, func() {
			second.Start()
			f.staysAlone(second, 7*time.Second)
		})
		waitWarning(f.t, 0, 4, append(f.gateways, second), bothAddresses(c, second))
		if hint := checked(f.t, a, "gateway-copied").Hint; !strings.Contains(hint, "gateway reset` at "+second.Addr.String()) {
			f.t.Errorf("hint: %q", hint)
		}
		if err := second.RemoveDevice(f.t.Context(), "d1"); !errors.Is(err, cluster.ErrReadOnly) {
			f.t.Errorf("a change at the copy: %v", err)
		}

		// The copy is now the earlier process, and still does not take the original's place.
		c.Stop()
		waitWarning(f.t, time.Second, 2, f.gateways[:2], "c is not connected, and a refused copy")
		time.Sleep(6 * time.Second)
		c.Start()
		f.WaitReady(10*time.Second, f.gateways...)
		f.staysAlone(second, 4*time.Second)
		waitWarning(f.t, 3*time.Second, 3, f.gateways, bothAddresses(c, second))

		c.Stop()
		second.Stop()
		second.Skew(0)
		second.Start()
		f.WaitReady(10*time.Second, a, f.gateways[1], second)
		if got := checked(f.t, a, "gateway-copied"); got.Result == api.Fail {
			f.t.Errorf("after the copy has taken over: %+v", got)
		}
	})
	// Each process reaches one member directly. The members agree on the original, and the copy's write is kept.
	withFleet(t, "connected while its original is cut off", 3, 3, func(f *fleet) {
		a, b, c := f.gateways[0], f.gateways[1], f.last()
		second := f.copyOf(c)
		c.Disconnect()
		second.Start()
		f.WaitReady(10*time.Second, a, b, second)
		f.Enrol(second, "at-copy")
		f.Enrol(c, "at-original")
		f.Net.Cut(addrs(c.Addr), addrs(a.Addr))
		f.Net.Cut(addrs(second.Addr), addrs(b.Addr))
		c.Reconnect()
		waitWarning(f.t, 20*time.Second, 2, []*nodetest.Gateway{a, second}, bothAddresses(c, second))
		f.heal()
		f.WaitReady(10*time.Second, a, b, c)
		time.Sleep(5 * time.Second)
		f.staysAlone(second, 5*time.Second)
		for _, g := range f.gateways {
			all, err := g.ListGateways(f.t.Context())
			i := slices.IndexFunc(all, func(g api.Gateway) bool { return g.Name == "c" })
			if err != nil || !strings.HasPrefix(all[i].Public, c.Addr.String()+":") {
				f.t.Errorf("%s lists %+v, %v", g.Name, all, err)
			}
			if names := namesAt(f.t, g); !strings.Contains(names, "at-copy") || !strings.Contains(names, "at-original") {
				f.t.Errorf("%s has the devices %s", g.Name, names)
			}
		}
		atRest(f.t, f.devices, f.gateways...)
	})
}

// An old image whose clock is behind started earlier than the original, by its own account. It waits until the original is gone.
func TestCopyWaitsForItsOriginal(t *testing.T) {
	t.Parallel()
	withFleet(t, "old image", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.last()
		second := f.copyOf(b)
		time.Sleep(time.Second)
		b.Stop()
		b.Start()
		time.Sleep(40 * time.Second)
		second.Skew(-time.Hour)
		second.Start()
		f.staysAlone(second, 70*time.Second)
		waitWarning(f.t, 0, 2, f.gateways, bothAddresses(b, second))

		b.Stop()
		stopped := time.Now()
		if err := second.Ended(70 * time.Second); !errors.Is(err, node.ErrRestart) || time.Since(stopped) < 50*time.Second {
			f.t.Fatalf("after %v: %v", time.Since(stopped), err)
		}
		second.Start()
		f.WaitReady(10*time.Second, a, second)
	})
}

// The only other member is off for a minute. After its start the copy reaches it before the original does.
func TestCopyOutwaitsAnAbsentMember(t *testing.T) {
	t.Parallel()
	withFleet(t, "old image", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.last()
		second := f.copyOf(b)
		second.Start()
		time.Sleep(5 * time.Second)
		a.Stop()
		time.Sleep(time.Minute)
		f.Net.Cut(addrs(a.Addr), addrs(b.Addr))
		a.Start()
		time.Sleep(10 * time.Second)
		waitWarning(f.t, 5*time.Second, 1, f.gateways[:1], "b is not connected, and a refused copy")
		f.heal()
		f.WaitReady(20*time.Second, a, b)
		if f.Logged("restarting to take its place") > 0 {
			f.t.Error("the copy restarts, although its original runs")
		}
	})
}

func TestOneProcessIsNoCopy(t *testing.T) {
	t.Parallel()
	withFleet(t, "restarts, a relay and a move", 3, 0, func(f *fleet) {
		a, b, c := f.gateways[0], f.gateways[1], f.last()
		older := f.copyOf(c)
		for _, restart := range []func(){
			func() { c.Kill(); c.Start() },
			func() { f.Net.Cut(addrs(a.Addr), addrs(c.Addr)); time.Sleep(5 * time.Second); c.Kill(); c.Start() },
			func() { c.Disconnect(); c.Stop(); c = older; c.Start() }, // its links stay open
		} {
			restart()
			f.WaitReady(10*time.Second, a, b, c)
		}
		if f.Logged("copy") > 0 {
			f.t.Error("a copy was logged")
		}
	})
}

func TestResetOfACopy(t *testing.T) {
	t.Parallel()
	withFleet(t, "keeps the original a member", 3, 3, func(f *fleet) {
		ctx, c := f.t.Context(), f.last()
		second := f.copyOf(c)
		second.Start()
		time.Sleep(4 * time.Second)
		if _, err := c.ResetGateway(ctx, api.Reset{Force: true}); !refused(err, "membership of both hosts") {
			f.t.Fatalf("a reset of the original: %v", err)
		}
		f.outlastAll(unharmed, func() {
			done, err := second.ResetGateway(ctx, api.Reset{})
			if err != nil || done.CopyOf != c.Addr.String()+":7946" {
				f.t.Fatalf("%+v, %v", done, err)
			}
			if err := second.Ended(time.Second); !errors.Is(err, membership.ErrLeft) {
				f.t.Fatal(err)
			}
		})
		second.Start(func(cfg *node.Config) { cfg.Name = "d" })
		f.WaitReady(15*time.Second, append(f.gateways, second)...)
		waitWarning(f.t, 25*time.Second, 0, f.gateways, "copy")
	})
	withFleet(t, "an ephemeral copy stops", 2, 0, func(f *fleet) {
		second := f.copyOf(f.last())
		second.Start(func(cfg *node.Config) { cfg.Ephemeral = true })
		time.Sleep(4 * time.Second)
		second.Stop()
		time.Sleep(time.Second)
		f.WaitReady(time.Second, f.gateways...)
	})
}

// After a mistaken reset of a cluster's only gateway, the saved directory is the only copy of the cluster.
func TestStartOfTheDataThatAResetSaves(t *testing.T) {
	t.Parallel()
	startSaved := func(f *fleet, g *nodetest.Gateway) {
		saved := succeeds(g.ResetGateway(f.t.Context(), api.Reset{Force: true})).Saved
		if err := g.Ended(time.Second); !errors.Is(err, membership.ErrLeft) {
			f.t.Fatal(err)
		}
		g.Start(func(cfg *node.Config) { cfg.Data, cfg.Key = saved, nil })
	}
	withFleet(t, "the only gateway", 1, 1, func(f *fleet) {
		g := f.last()
		startSaved(f, g)
		time.Sleep(5 * time.Second)
		f.WaitReady(time.Second, g)
		f.allReplyAfter(20 * time.Second)
		succeeds(g.RotateKey(f.t.Context(), api.KeyAll, api.Rotation{})) // needs a valid membership
	})
	withFleet(t, "the other gateway is off", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.last()
		a.Stop()
		time.Sleep(5 * time.Second)
		f.Enrol(b, "only-here")
		startSaved(f, b)
		a.Start()
		f.WaitReady(20*time.Second, a, b)
		f.Wait("the device is replicated", 5*time.Second, func() bool { return strings.Contains(namesAt(f.t, a), "only-here") })
	})
	withFleet(t, "the other gateway was told", 2, 0, func(f *fleet) {
		startSaved(f, f.last())
		if err := f.last().Failure(time.Second); !strings.Contains(err.Error(), "has left its cluster") {
			f.t.Error(err)
		}
	})
}

// The members cannot tell a copy from a move while the original is away. So a copy can end the membership, and the original must stop.
func TestOriginalStopsWhenItsMembershipEnds(t *testing.T) {
	t.Parallel()
	const left = "another host with this gateway's data has left the cluster"
	for name, ephemeral := range map[string]bool{"reset": false, "stop of an ephemeral copy": true} {
		withFleet(t, name, 2, 2, func(f *fleet) {
			a, b := f.gateways[0], f.last()
			second := f.copyOf(b)
			b.Disconnect()
			second.Start(func(cfg *node.Config) { cfg.Ephemeral = ephemeral })
			f.WaitReady(10*time.Second, a, second)
			if ephemeral {
				second.Stop()
			} else {
				succeeds(second.ResetGateway(f.t.Context(), api.Reset{Force: true}))
				_ = second.Ended(time.Second)
			}
			b.Reconnect()
			if err := b.Failure(10 * time.Second); !strings.Contains(err.Error(), left) {
				f.t.Error(err)
			}
			b.Start()
			if err := b.Failure(time.Millisecond); !strings.Contains(err.Error(), left) {
				f.t.Errorf("at the next start: %v", err)
			}
		})
	}
	withFleet(t, "replaced by a copy with a new key", 2, 0, func(f *fleet) {
		b := f.last()
		second, id := f.copyOf(b), status(f.t, b).ID
		if err := os.Remove(second.Dir() + "/node.key"); err != nil {
			f.t.Fatal(err)
		}
		second.Start(func(cfg *node.Config) { cfg.Replace = id })
		if err := b.Failure(15 * time.Second); !strings.Contains(err.Error(), "was removed from its cluster") {
			f.t.Error(err)
		}
	})
}
