package mesh_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// pair returns two linked gateways. set prepares each before it runs.
func pair(t *testing.T, n *meshtest.Network, set func(*testGateway)) (a, b *testGateway) {
	t.Helper()
	a, b = build(t, n, "a", 1), build(t, n, "b", 2)
	for _, g := range []*testGateway{a, b} {
		set(g)
		g.launch()
	}
	b.mesh.Connect(addrs(a))
	within(t, 3*time.Second, "meshed", func() bool { return meshed(a, b) })
	return a, b
}

func TestSendKeepsItsOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var got []string
		a, b := pair(t, meshtest.NewNetwork(1), func(g *testGateway) {
			g.mesh.Handle("note", func(_ context.Context, from gateway.ID, p []byte) ([]byte, error) {
				mu.Lock()
				defer mu.Unlock()
				got = append(got, fmt.Sprint(from, " ", string(p)))
				return nil, nil
			})
		})
		for i := range 200 {
			if err := a.mesh.Send(b.id(), "note", fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}
		if err := a.mesh.Send(b.id(), "unheard of", nil); err != nil {
			t.Errorf("Send(an unknown kind) = %v, want nil", err)
		}
		time.Sleep(10 * time.Millisecond)
		mu.Lock()
		defer mu.Unlock()
		if len(got) != 200 {
			t.Fatalf("%d of 200 arrived", len(got))
		}
		for i, s := range got {
			if want := fmt.Sprint(a.id(), " ", i); s != want {
				t.Fatalf("message %d is %q, want %q", i, s, want)
			}
		}
		closeAll(a, b)
	})
}

func TestSendNeverBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b := pair(t, n, func(g *testGateway) {
			g.mesh.Handle("note", func(context.Context, gateway.ID, []byte) ([]byte, error) {
				time.Sleep(time.Second)
				return nil, nil
			})
		})
		if err := a.mesh.Send(b.id(), "note", make([]byte, mesh.MaxMessage+1)); !errors.Is(err, mesh.ErrTooLong) {
			t.Errorf("Send(too long a message) = %v, want ErrTooLong", err)
		}
		if err := a.mesh.Send(gateway.ID{9}, "note", nil); !errors.Is(err, mesh.ErrNotLinked) {
			t.Errorf("Send(to an unknown gateway) = %v, want ErrNotLinked", err)
		}
		n.CutOneWay(hosts(a), hosts(b)) // b no longer receives anything
		at := time.Now()
		busy := 0
		for range 2000 {
			if err := a.mesh.Send(b.id(), "note", make([]byte, mesh.MaxMessage)); errors.Is(err, mesh.ErrBusy) {
				busy++
			}
		}
		if busy == 0 {
			t.Error("Send() on a cut link never returns ErrBusy")
		}
		if took := time.Since(at); took != 0 {
			t.Errorf("Send() on a cut link has blocked for %v", took)
		}
		n.Heal(hosts(a), hosts(b))
		time.Sleep(time.Minute)
		closeAll(a, b)
		time.Sleep(time.Hour) // until all queued messages are handled
	})
}

func TestCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b := pair(t, n, func(g *testGateway) {
			g.mesh.Handle("echo", func(_ context.Context, _ gateway.ID, p []byte) ([]byte, error) { return p, nil })
			g.mesh.Handle("large", func(context.Context, gateway.ID, []byte) ([]byte, error) {
				return make([]byte, mesh.MaxAnswer), nil
			})
			g.mesh.Handle("larger", func(context.Context, gateway.ID, []byte) ([]byte, error) {
				return make([]byte, mesh.MaxAnswer+1), nil
			})
			g.mesh.Handle("fail", func(context.Context, gateway.ID, []byte) ([]byte, error) {
				return nil, errors.New("no such device")
			})
			g.mesh.Handle("hang", func(ctx context.Context, _ gateway.ID, _ []byte) ([]byte, error) {
				<-ctx.Done()
				return nil, ctx.Err()
			})
		})
		ctx := t.Context()
		if p, err := a.mesh.Call(ctx, b.id(), "echo", []byte("x")); err != nil || !bytes.Equal(p, []byte("x")) {
			t.Errorf("Call(echo) = %q, %v, want %q", p, err, "x")
		}
		if p, err := b.mesh.Call(ctx, a.id(), "large", nil); err != nil || len(p) != mesh.MaxAnswer {
			t.Errorf("Call(large) = %d bytes, %v, want %d bytes", len(p), err, mesh.MaxAnswer)
		}
		var remote *mesh.RemoteError
		if _, err := a.mesh.Call(ctx, b.id(), "larger", nil); !errors.As(err, &remote) {
			t.Errorf("Call(larger) = %v, want a *RemoteError", err)
		}
		if _, err := a.mesh.Call(ctx, b.id(), "fail", nil); !errors.As(err, &remote) || remote.Text != "no such device" {
			t.Errorf("Call(fail) = %v, want a *RemoteError with the handler's text", err)
		}
		if _, err := a.mesh.Call(ctx, b.id(), "nonsense", nil); !errors.Is(err, mesh.ErrUnknownKind) {
			t.Errorf("Call(an unknown kind) = %v, want ErrUnknownKind", err)
		}
		if _, err := a.mesh.Call(ctx, gateway.ID{9}, "echo", nil); !errors.Is(err, mesh.ErrNotLinked) {
			t.Errorf("Call(to an unknown gateway) = %v, want ErrNotLinked", err)
		}
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if _, err := a.mesh.Call(short, b.id(), "hang", nil); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Call(hang) = %v, want the context's deadline", err)
		}

		// The handler of that call still runs. So 63 more reach the limit of 64 calls at once.
		errs := make(chan error, 63)
		for range 63 {
			go func() {
				_, err := a.mesh.Call(ctx, b.id(), "hang", nil)
				errs <- err
			}()
		}
		time.Sleep(10 * time.Millisecond)
		if _, err := a.mesh.Call(ctx, b.id(), "echo", nil); !errors.Is(err, mesh.ErrBusy) {
			t.Errorf("the 65th Call() at once = %v, want ErrBusy", err)
		}
		b.kill()
		for range 63 {
			if err := <-errs; !errors.Is(err, mesh.ErrNotLinked) {
				t.Errorf("a Call() whose callee is killed = %v, want ErrNotLinked", err)
			}
		}
		closeAll(a)
	})
}

// Many large messages do not delay heartbeats so much that a peer looks dead.
func TestHeartbeatsGoBeforeMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := pair(t, meshtest.NewNetwork(1), func(g *testGateway) {
			g.cfg.Heartbeat = nil
			g.mesh.Handle("note", func(context.Context, gateway.ID, []byte) ([]byte, error) { return nil, nil })
		})
		at := time.Now()
		for time.Since(at) < time.Second {
			for range 20 {
				_ = a.mesh.Send(b.id(), "note", make([]byte, 10_000))
			}
			time.Sleep(time.Millisecond)
		}
		neverDown(t, a, b)
		closeAll(a, b)
	})
}

// The safety of the sessions' counters rests on this property; see docs/design/failover.md.
func TestCallIsHandledAtMostOnce(t *testing.T) {
	t.Run("direct", func(t *testing.T) { synctest.Test(t, func(t *testing.T) { callWhileLinksBreak(t, false) }) })
	t.Run("relayed", func(t *testing.T) { synctest.Test(t, func(t *testing.T) { callWhileLinksBreak(t, true) }) })
}

// callWhileLinksBreak resets the connections of the callee at each stage of a call: while the request travels, while it
// is handled, and while the answer travels.
func callWhileLinksBreak(t *testing.T, viaRelay bool) {
	const calls = 20
	n := meshtest.NewNetwork(1)
	n.Latency(5*time.Millisecond, 0)
	if viaRelay {
		n.Cut([]netip.Addr{meshtest.Addr(1)}, []netip.Addr{meshtest.Addr(2)})
	}
	a, b, c := build(t, n, "a", 1), build(t, n, "b", 2), build(t, n, "c", 3)
	var handled [calls]atomic.Int32
	b.mesh.Handle("export", func(_ context.Context, _ gateway.ID, p []byte) ([]byte, error) {
		handled[p[0]].Add(1)
		time.Sleep(5 * time.Millisecond)
		return nil, nil
	})
	for _, g := range []*testGateway{a, b, c} {
		g.launch()
		g.mesh.Connect(addrs(a, b, c))
	}
	unanswered := 0
	for i := range calls {
		within(t, time.Minute, "linked", func() bool { return meshed(a, b, c) && relayed(a, b, c) == viaRelay })
		time.AfterFunc(time.Duration(i)*time.Millisecond, func() {
			n.Break(meshtest.Addr(2), meshtest.Addr(1))
			n.Break(meshtest.Addr(2), meshtest.Addr(3))
		})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		_, err := a.mesh.Call(ctx, b.id(), "export", []byte{byte(i)})
		cancel()
		time.Sleep(5 * time.Second)
		if err != nil && handled[i].Load() > 0 {
			unanswered++
		}
	}
	for i := range handled {
		if k := handled[i].Load(); k > 1 {
			t.Errorf("call %d was handled %d times, want at most once", i, k)
		}
	}
	if unanswered == 0 {
		t.Error("no call has lost its answer, so the test shows nothing")
	}
	closeAll(a, b, c)
}
