package vpn

import (
	"context"
	"net/netip"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/conn"
)

// The monotonic clock stops while a host is suspended. AdvanceClock makes up for that: keys age, and the fence closes.
func TestSleepAgesKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		p, far := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
		kp := p.current.Load()
		e.AdvanceClock(-time.Hour) // ignored
		e.AdvanceClock(0)
		e.AdvanceClock(RejectAfterTime - 1)
		if kp.expired(e.now()) {
			t.Fatal("the keys have expired before RejectAfterTime")
		}
		if e.fenced() {
			t.Fatal("the fence has closed before its deadline")
		}
		e.AdvanceClock(time.Second)
		if !kp.expired(e.now()) {
			t.Error("keys did not age")
		}
		r := &receiver{engine: e}
		m := sealed(t, far, "late")
		r.datagram(m, len(m), &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}, e.now())
		e.WantCounters(t, "after a message under the old keys", Counters{"Expired": 1})

		e.SetSendDeadline(time.Now().Add(time.Second)) // deadlines are made from the monotonic clock all the same
		if e.fenced() {
			t.Error("the fence does not open again")
		}
		time.Sleep(time.Second)
		if !e.fenced() {
			t.Error("the fence does not close")
		}
		e.SetSendDeadline(time.Now().Add(time.Second))
		e.AdvanceClock(2 * time.Second)
		if !e.fenced() {
			t.Error("the fence is open after a sleep beyond its deadline")
		}
	})
}

// The timers wait on the monotonic clock, but must fire at once after a suspension.
func TestAdvanceClockFiresTimers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		addSession(t, e, netip.MustParseAddr("10.0.0.9"))
		stop := sweeping(t, e)
		e.AdvanceClock(3*RejectAfterTime + time.Second)
		synctest.Wait()
		if n := len(e.allPeers()); n != 0 || e.Count() != 0 {
			t.Errorf("the engine has %d peers and %d sessions, want the idle session erased", n, e.Count())
		}
		stop()
	})
}

// sourceBind is the bind of a host that can lose its address. It then refuses messages that name a source address.
type sourceBind struct {
	recorder
	err  error
	lost bool
	last netip.Addr // source of the last message that left
}

func (b *sourceBind) Send(bufs [][]byte, ep conn.Endpoint) error {
	if b.lost && ep.SrcIP().IsValid() {
		return b.err
	}
	b.last = ep.SrcIP()
	return b.recorder.Send(bufs, ep)
}

func TestLostSourceIsLeftToTheKernel(t *testing.T) {
	for _, refusal := range []error{syscall.EINVAL, syscall.ENODEV, syscall.EADDRNOTAVAIL, syscall.ENETUNREACH} {
		e := newStoppedEngine(t)
		bind := &sourceBind{recorder: recorder{Bind: e.cfg.Bind}, err: refusal}
		e.cfg.Bind = bind
		e.batch = 8
		p, far := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
		from := sourced{&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}}
		r := &receiver{engine: e}
		hear := func() {
			m := sealed(t, far, "")
			r.datagram(m, len(m), from, e.now())
			r.flush(e.now())
		}
		batch := func() [][]byte {
			return [][]byte{sealed(t, p.current.Load(), "one"), sealed(t, p.current.Load(), "two")}
		}
		hear()
		bind.lost = true
		for range 2 {
			e.send(batch(), p.endpoint.Load())
		}
		if len(bind.sent) != 4 || e.count.sendErrors.Load() != 0 {
			t.Fatalf("%v: %d messages were sent, with %d errors; want 4 and 0", refusal, len(bind.sent), e.count.sendErrors.Load())
		}
		bind.lost = false
		e.send(batch(), p.endpoint.Load())
		if bind.last != from.SrcIP() {
			t.Errorf("%v: our address is back, but messages leave from %v", refusal, bind.last)
		}
		hear() // the device sends to that address again
		if ep := p.endpoint.Load(); ep.bare.Load() != nil || ep.SrcIP() != from.SrcIP() {
			t.Errorf("%v: our address is forgotten", refusal)
		}
	}

	// Another error does not mean that the source is lost.
	e := newStoppedEngine(t)
	bind := &sourceBind{recorder: recorder{Bind: e.cfg.Bind}, err: syscall.ENOBUFS, lost: true}
	e.cfg.Bind = bind
	to := newEndpoint(sourced{&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}})
	e.send([][]byte{{1}}, to)
	if to.bare.Load() != nil || e.count.sendErrors.Load() != 1 {
		t.Error("after ENOBUFS the engine has given up the source, or has not counted the error")
	}
}

// sweeping runs the timers until the returned function is called.
func sweeping(t *testing.T, e *Engine) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- e.runTimers(ctx) }()
	synctest.Wait()
	return func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}
