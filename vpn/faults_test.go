package vpn

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/tun"
)

func only(addr netip.Addr) []netip.Prefix {
	return []netip.Prefix{netip.PrefixFrom(addr, addr.BitLen())}
}

// scriptedDevice is a device that makes initiations by hand.
type scriptedDevice struct {
	*noise.Identity
	to     *noise.Remote
	secret noise.Secret
	ts     Timestamp
}

func newScriptedDevice(tb testing.TB, e *Engine) *scriptedDevice {
	tb.Helper()
	private, _ := vpntest.NewKey()
	id, err := noise.NewIdentity(private)
	if err != nil {
		tb.Fatal(err)
	}
	k := &scriptedDevice{Identity: id, ts: stamp(time.Now())}
	if k.to, k.secret, err = newRemote(id, e.identities.current().Public); err != nil {
		tb.Fatal(err)
	}
	return k
}

func (k *scriptedDevice) initiation(tb testing.TB) *handshakeMessage {
	tb.Helper()
	k.ts, _ = successor(k.ts)
	m, _, err := newInitiation(k.Identity, k.to, &k.secret, 1, k.ts)
	if err != nil {
		tb.Fatal(err)
	}
	k.to.PutMAC1(m[:])
	return newHandshakeMessage(m[:], &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")})
}

// kernelBind refuses batches.
type kernelBind struct {
	recorder
	err   error
	calls int
}

func (b *kernelBind) Send(bufs [][]byte, ep conn.Endpoint) error {
	b.calls++
	if len(bufs) > 1 {
		return &net.OpError{Op: "write", Net: "udp", Err: os.NewSyscallError("sendmmsg", b.err)}
	}
	return b.recorder.Send(bufs, ep)
}

func TestRefusedBatchIsNotRepeated(t *testing.T) {
	e := newStoppedEngine(t)
	bind := &kernelBind{recorder: recorder{Bind: e.cfg.Bind}, err: syscall.ENETUNREACH}
	e.cfg.Bind = bind
	e.batch = 8
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	e.send([][]byte{{1}, {2}}, p.endpoint.Load())
	if bind.calls != 1 {
		t.Errorf("Send was called %d times, want once", bind.calls)
	}
	e.WantCounters(t, "after the refused batch", Counters{"SendErrors": 1})
}

// troubledTUN fails the next reads.
type troubledTUN struct {
	*vpntest.TUN
	errs chan error
}

func (u *troubledTUN) Read(bufs [][]byte, sizes []int, offset int) (int, error) {
	select {
	case err := <-u.errs:
		return 0, err
	default:
		return u.TUN.Read(bufs, sizes, offset)
	}
}

var _ tun.Device = (*troubledTUN)(nil)

func TestErrorsOfTheTUNAreSurvived(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		out := &recorder{Bind: e.cfg.Bind}
		inner := netip.MustParseAddr("10.0.0.9")
		dev := &troubledTUN{vpntest.NewTUN(0), make(chan error, 100)}
		for range 30 {
			dev.errs <- errors.New("read len 70000 overflows bufs element len 65535")
		}
		e.cfg.Bind = out
		var failing tun.Device = dev
		e.dev.Store(&failing)
		addSession(t, e, inner)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- e.transmit(ctx, e.tun(), bufferSize) }()
		dev.Inject(vpntest.Packet(netip.MustParseAddr("10.0.0.1"), inner, 17, nil))
		time.Sleep(time.Minute) // longer than the pauses after 30 errors
		synctest.Wait()
		e.WantCounters(t, "after the errors", Counters{"ReadErrors": 30})
		if len(out.sent) != 1 {
			t.Errorf("%d messages were sent after the errors, want 1", len(out.sent))
		}
		dev.Close()
		if err := <-done; !errors.Is(err, os.ErrClosed) {
			t.Errorf("after the TUN has closed, transmit = %v, want os.ErrClosed", err)
		}
		cancel()
	})
}

func TestBackoffGrowsToASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := backoff{log: newStoppedEngine(t).cfg.Log}
		took := func() time.Duration {
			begin := time.Now()
			b.failed(t.Context(), "test", errors.New("out of luck"))
			return time.Since(begin)
		}
		for want := time.Millisecond; want < time.Second; want *= 2 {
			if d := took(); d != want {
				t.Errorf("failed waits %v, want %v", d, want)
			}
		}
		for range 3 {
			if d := took(); d != time.Second {
				t.Errorf("failed waits %v, want at most a second", d)
			}
		}
		b.succeeded()
		if d := took(); d != time.Millisecond {
			t.Errorf("after a success, failed waits %v, want 1ms", d)
		}
	})
}

// TestAddressComesBack lends a live device's address to another one, in both orders of what Refresh sees.
func TestAddressComesBack(t *testing.T) {
	shared, other := netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("10.0.0.10")
	e := newStoppedEngine(t)
	devices := make(map[Key]Device)
	e.cfg.Lookup = func(k Key) (Device, bool) { d, ok := devices[k]; return d, ok }
	p, _ := addSession(t, e, shared)
	q, _ := addSession(t, e, other)
	set := func(p *peer, addrs ...netip.Addr) {
		d := Device{Key: p.Key}
		for _, a := range addrs {
			d.Addresses = append(d.Addresses, only(a)...)
		}
		devices[p.Key] = d
	}
	check := func(when string, want *peer) {
		t.Helper()
		if e.allowed.lookup(shared) != want {
			t.Errorf("%s: the shared address is routed to the wrong device, or to none", when)
		}
	}
	for _, keys := range [][]Key{{p.Key, q.Key}, {q.Key, p.Key}, nil} {
		set(p, shared)
		set(q, other, shared)
		e.Refresh(q.Key)
		check("lent", q)
		set(q, other)
		e.Refresh(keys...)
		check("given back", p)
		if e.allowed.lookup(other) != q {
			t.Error("the other address is lost")
		}
	}
	// Without a further Refresh, the first device's next handshake takes the address back.
	set(q, other, shared)
	e.Refresh(q.Key)
	check("lent", q)
	p.mu.Lock()
	e.markConfirmed(p, p.endpoint.Load())
	p.mu.Unlock()
	check("confirmed", p)
}

func TestDeviceDisabledWhileItIsAnswered(t *testing.T) {
	e := newStoppedEngine(t)
	out := &recorder{Bind: e.cfg.Bind}
	e.cfg.Bind = out
	k := newScriptedDevice(t, e)
	enabled, interfere := true, true
	e.cfg.Lookup = func(key Key) (Device, bool) {
		if !enabled {
			return Device{}, false
		}
		if interfere { // the store changes right after it has been read
			interfere, enabled = false, false
			e.Refresh(key)
			return Device{Key: k.Public}, true
		}
		return Device{Key: k.Public}, true
	}
	wantSessions := func(when string, want int) {
		t.Helper()
		e.WantPeers(t, when, want)
		if len(out.sent) != want {
			t.Errorf("%s: %d messages were sent, want %d", when, len(out.sent), want)
		}
	}
	e.handleHandshake(k.initiation(t))
	wantSessions("disabled during its initiation", 0)
	if n := indicesInUse(e); n != 0 {
		t.Errorf("%d indices are in use, want 0", n)
	}

	enabled, interfere = true, true
	e.initiate(initiationRequest{key: k.Public, target: newEndpoint(&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")})})
	wantSessions("disabled during our initiation", 0)

	enabled = true
	e.handleHandshake(k.initiation(t))
	wantSessions("enabled again", 1)
}

func TestDropCancelsInitiate(t *testing.T) {
	at := netip.MustParseAddrPort("203.0.113.1:9")
	e := newStoppedEngine(t)
	out := &recorder{Bind: e.cfg.Bind}
	e.cfg.Bind = out
	k := newScriptedDevice(t, e)
	during := func() {}
	e.cfg.Lookup = func(key Key) (Device, bool) { during(); return Device{Key: key}, true }
	e.cfg.Notify = func(event Event) {
		if event.Kind == Initiating {
			during()
		}
	}
	work := func() {
		for {
			q, ok := e.initiations.take()
			if !ok {
				return
			}
			e.initiate(q)
		}
	}
	wantInitiations := func(when string, want int) {
		t.Helper()
		if len(out.sent) != want {
			t.Errorf("%s: %d initiations were sent, want %d", when, len(out.sent), want)
		}
		e.WantPeers(t, when, want)
		if n := e.initiations.calls.Len(); n != 0 {
			t.Errorf("%s: %d requests are left, want 0", when, n)
		}
	}
	nothing := func(when string) {
		t.Helper()
		for p, _ := e.schedule.pop(e.now()); p != nil; p, _ = e.schedule.pop(e.now()) {
			e.fireTimers(p, e.now())
		}
		wantInitiations("dropped "+when, 0)
	}
	e.Initiate(k.Public, Route{Addr: at})
	e.Drop(k.Public)
	work()
	nothing("in the queue")

	for i, when := range []string{"in Lookup, before it began", "in Notify, before it left"} {
		calls := 0
		during = func() {
			calls++
			if calls == i+1 {
				e.Drop(k.Public)
			}
		}
		e.Initiate(k.Public, Route{Addr: at})
		work()
		nothing(when)
	}

	during = func() {}
	e.Initiate(k.Public, Route{Addr: at})
	e.Drop(k.Public)
	e.Initiate(k.Public, Route{Addr: at})
	work()
	wantInitiations("requested again after Drop", 1)
}

// TestInitiateCalledTwice has a newer address come in while a worker is about to begin with the older one.
func TestInitiateCalledTwice(t *testing.T) {
	r := newInitiationQueue()
	endpoints := []*endpoint{{}, {}}
	r.put(initiationRequest{key: Key{1}, target: endpoints[0]})
	first, _ := r.take()
	r.put(initiationRequest{key: Key{1}, target: endpoints[1]})
	if !r.begin(first) || first.target != endpoints[0] {
		t.Error("the first request cannot begin with its address")
	}
	second, ok := r.take()
	if !ok || second.target != endpoints[1] {
		t.Fatalf("take = %+v, %v; want the request with the newer address", second, ok)
	}
	if !r.begin(second) {
		t.Error("the second request cannot begin")
	}
	if n := r.calls.Len(); n != 0 {
		t.Errorf("%d requests are left, want 0", n)
	}
}

func TestResponseHeldBackCompletesNothing(t *testing.T) {
	for _, after := range []time.Duration{time.Second, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			e := newStoppedEngine(t)
			p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
			k := newScriptedDevice(t, e)
			far, err := e.newPeer(Device{Key: k.Public}, e.identities.current())
			if err != nil {
				t.Fatal(err)
			}
			// Make k the connected device, so that the test can answer for it.
			p.mu.Lock()
			p.Remote = far.Remote
			p.secret = far.secret
			p.mu.Unlock()
			m, _, err := e.makeInitiation(p, p.endpoint.Load())
			if err != nil {
				t.Fatal(err)
			}
			in, err := k.OpenInitiation(m[:])
			if err != nil {
				t.Fatal(err)
			}
			if _, err := in.OpenTimestamp(&k.secret); err != nil {
				t.Fatal(err)
			}
			var psk Key
			response, _, err := in.Respond(&psk, 9)
			if err != nil {
				t.Fatal(err)
			}
			k.to.PutMAC1(response[:])
			p.mu.Lock()
			e.markConfirmed(p, p.endpoint.Load()) // the device's own handshake
			p.mu.Unlock()

			time.Sleep(after)
			attacker := newEndpoint(&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("198.51.100.66:666")})
			before := p.current.Load()
			e.fireTimers(p, e.now())
			e.handleResponse(response[:], attacker)
			inTime := after <= RekeyTimeout+rekeyTimeoutJitter
			if completed := p.current.Load() != before; completed != inTime {
				t.Errorf("a response after %v completes the handshake: %v, want %v", after, completed, inTime)
			}
			if moved := p.endpoint.Load() == attacker; moved != inTime {
				t.Errorf("a response after %v moves the endpoint: %v, want %v", after, moved, inTime)
			}
			if p.pending != nil {
				t.Errorf("after %v the initiation is still pending", after)
			}
		})
	}
}

func TestGoneIsToldBeforeTheNextSession(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	e.events.take()
	e.cfg.Now = func() time.Time { // is called while Ended is made
		if p.dead.Load() {
			t.Error("the next session could begin before Ended is queued")
		}
		return time.Now()
	}
	e.Drop(p.Key)
	if told := e.events.take(); len(told) != 1 || told[0].Kind != Ended {
		t.Errorf("after Drop the events are %+v, want one Ended", told)
	}
	if !p.dead.Load() {
		t.Error("after Drop the peer is not dead")
	}
}

func TestRoamingIsReportedOnce(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	e.events.take()
	roam := func(port uint16) netip.AddrPort {
		a := netip.AddrPortFrom(netip.MustParseAddr("203.0.113.1"), port)
		e.roam(p, newEndpoint(&vpntest.Endpoint{AddrPort: a}))
		return a
	}
	type report struct {
		kind EventKind
		at   netip.AddrPort
	}
	wantReports := func(when string, want ...report) {
		t.Helper()
		var got []report
		for _, queued := range e.events.take() {
			event := queued.current()
			got = append(got, report{event.Kind, event.Endpoint})
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s, the events are %v, want %v", when, got, want)
		}
	}
	var last netip.AddrPort
	for port := range uint16(1000) {
		last = roam(port + 1000)
	}
	wantReports("after 1,000 changes", report{Roamed, last})

	// Changes after new keys are not merged with the change before.
	first := roam(1)
	p.mu.Lock()
	e.markConfirmed(p, p.endpoint.Load())
	p.mu.Unlock()
	roam(2)
	last = roam(3)
	wantReports("around a handshake", report{Roamed, first}, report{Confirmed, first}, report{Roamed, last})

	last = roam(4)
	wantReports("after a further change", report{Roamed, last})
}

// TestNoHandshakeIsLeftWithoutATimer asks for initiations right after a response was sent, which is too soon.
func TestNoHandshakeIsLeftWithoutATimer(t *testing.T) {
	for _, what := range []string{"retransmission", "staged packet"} {
		synctest.Test(t, func(t *testing.T) {
			e := newStoppedEngine(t)
			out := &recorder{Bind: e.cfg.Bind}
			e.cfg.Bind = out
			p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
			e.cfg.Lookup = func(k Key) (Device, bool) {
				return Device{Key: k, Addresses: only(netip.MustParseAddr("10.0.0.9"))}, true
			}
			p.current.Store(nil)
			p.sentHandshake.Store(int64(e.now())) // our response, which is lost
			if what == "retransmission" {
				e.queueInitiation(p, true)
			} else {
				e.stage(p, vpntest.Packet(netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.9"), 17, nil), e.now())
			}
			run := func() {
				for q, ok := e.initiations.take(); ok; q, ok = e.initiations.take() {
					e.initiate(q)
				}
			}
			run()
			if len(out.sent) != 0 {
				t.Fatal("an initiation is sent right after the response")
			}
			time.Sleep(RekeyTimeout + rekeyTimeoutJitter)
			for next, _ := e.schedule.pop(e.now()); next != nil; next, _ = e.schedule.pop(e.now()) {
				e.fireTimers(next, e.now())
			}
			run()
			if len(out.sent) != 1 || messageType(out.sent[0]) != typeInitiation {
				t.Errorf("%s: after RekeyTimeout, %d messages were sent, want one initiation", what, len(out.sent))
			}
		})
	}
}

// sourced is an endpoint that knows our address.
type sourced struct{ *vpntest.Endpoint }

func (sourced) SrcIP() netip.Addr { return netip.MustParseAddr("192.0.2.1") }

func TestSilenceClearsTheSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
		p.endpoint.Store(newEndpoint(sourced{&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}}))
		p.timers.dataSent(e.now())
		e.fireTimers(p, e.now())
		if !p.endpoint.Load().src.IsValid() {
			t.Error("the source address is cleared before the silence")
		}
		time.Sleep(newHandshakeAfter + rekeyTimeoutJitter)
		e.fireTimers(p, e.now())
		if p.endpoint.Load().src.IsValid() || !p.queued.Load() {
			t.Error("after the silence, want the source address cleared and an initiation queued")
		}
	})
}

// refusingBind refuses its first calls, whatever their source address.
type refusingBind struct {
	conn.Bind
	calls int
}

func (b *refusingBind) Send([][]byte, conn.Endpoint) error {
	b.calls++
	if b.calls > 10 { // ends the test if the engine never gives up
		return nil
	}
	return syscall.ENETUNREACH
}

// ENETUNREACH may mean that our source address is lost, but also that there is no route at all.
func TestSendIsRepeatedOnceWithoutTheSource(t *testing.T) {
	e := newStoppedEngine(t)
	bind := &refusingBind{Bind: e.cfg.Bind}
	e.cfg.Bind = bind
	e.send([][]byte{{1}}, newEndpoint(sourced{&vpntest.Endpoint{AddrPort: deviceAddr}}))
	if bind.calls != 2 {
		t.Errorf("Send was called %d times, want once with and once without the source", bind.calls)
	}
	e.WantCounters(t, "without a route", Counters{"SendErrors": 1})
}

// A packet or a call of Reroute may still be under way when a session ends.
func TestEndedSessionDoesNotMove(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	e.Drop(p.Key)
	e.events.take()
	before := p.endpoint.Load()

	e.Reroute(p.Key, Route{Addr: intruder.AddrPort})
	p.mu.Lock()
	e.moveEndpoint(p, newEndpoint(intruder))
	p.mu.Unlock()
	if p.endpoint.Load() != before {
		t.Error("the endpoint of an ended session has moved")
	}
	if events := e.events.take(); len(events) != 0 {
		t.Errorf("the events after the end are %+v, want none", events)
	}
}
