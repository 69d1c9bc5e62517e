package vpn

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

func TestTokenBucket(t *testing.T) {
	var b tokenBucket
	count := func(at time.Duration) (n int) {
		for b.take(100, 10, at) {
			n++
		}
		return n
	}
	for _, c := range []struct {
		name string
		at   time.Duration
		want int
	}{
		{"a full bucket", time.Hour, 10},
		{"no time has passed", time.Hour, 0},
		{"100 a second", time.Hour + 50*time.Millisecond, 5},
		{"never more than the burst", 2 * time.Hour, 10},
		{"the clock goes back", time.Hour, 0},
	} {
		if got := count(c.at); got != c.want {
			t.Errorf("%s: take succeeds %d times, want %d", c.name, got, c.want)
		}
	}
}

// An initiation that only names a device is not steered. The static shared secret is cached, so that a flood of such
// initiations costs one X25519 less for each.
func TestDevicesAreAuthenticatedBeforeSteering(t *testing.T) {
	_, public := vpntest.NewKey()
	e := newStoppedEngine(t, Device{Key: public})
	e.cfg.Steer = func(Key, Route, []byte) bool {
		t.Error("Steer is called for a forged initiation")
		return true
	}
	forger := vpntest.NewForger(e.identities.current().Public, [][32]byte{public})
	for range 3 {
		e.handleHandshake(newHandshakeMessage(forger.Next([16]byte{}), &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}))
	}
	e.WantCounters(t, "after three forged initiations", Counters{"BadHandshake": 3, "UnknownDevice": 0})
	e.WantPeers(t, "after three forged initiations", 0)

	marker := someSecret(t) // a newly computed secret would differ
	e.staticSecrets.young[public].secret = marker
	p, err := e.newPeer(Device{Key: public}, e.identities.current())
	if err != nil {
		t.Fatal(err)
	}
	if p.secret != marker {
		t.Error("a new peer does not take the cached secret")
	}
}

// TestReplaysAreNotSteered replays an initiation where there is no state of the device any more, or never was.
func TestReplaysAreNotSteered(t *testing.T) {
	e := newStoppedEngine(t)
	out := &recorder{Bind: e.cfg.Bind}
	e.cfg.Bind = out
	k := newScriptedDevice(t, e)
	device := Device{Key: k.Public}
	asked := 0
	e.cfg.Lookup = func(Key) (Device, bool) { return device, true }
	e.cfg.Steer = func(Key, Route, []byte) bool { asked++; return true }
	d := k.initiation(t)
	wantOneAnswer := func(when string) {
		t.Helper()
		if len(out.sent) != 1 || asked != 1 {
			t.Fatalf("%s: %d responses and %d calls of Steer in all, want 1 and 1", when, len(out.sent), asked)
		}
	}
	e.handleHandshake(d)
	wantOneAnswer("after the initiation")
	e.WantPeers(t, "after the initiation", 1)

	device.Received = e.allPeers()[0].received
	e.Drop(k.Public)
	e.handleHandshake(newHandshakeMessage(d.message(), intruder))
	e.Inject(k.Public, e.OpenInitiation(t, d.message()), Route{Addr: intruder.AddrPort})
	e.handleHandshake(e.takeHandshake())
	wantOneAnswer("after two replays")
	e.WantCounters(t, "after two replays", Counters{"StaleTimestamp": 2})
	e.WantPeers(t, "after two replays", 0)
	if n := indicesInUse(e); n != 0 {
		t.Errorf("%d indices are in use, want 0", n)
	}
	device.Received = Timestamp{} // to show that nothing else refuses it
	e.handleHandshake(d)
	if len(out.sent) != 2 {
		t.Error("without Device.Received the initiation is not answered either, so the test shows nothing")
	}
}

// TestSteeredReplaysAreAFlood sends one recorded initiation from many addresses to a gateway that passes it on.
func TestSteeredReplaysAreAFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		k := newScriptedDevice(t, e)
		e.cfg.Lookup = func(k Key) (Device, bool) { return Device{Key: k}, true }
		e.cfg.Steer = func(Key, Route, []byte) bool { return false }
		m := k.initiation(t).message()
		for i := range 2 * loadThreshold {
			e.enqueue(m, &vpntest.Endpoint{AddrPort: netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), 9)})
			if i%8 == 7 {
				e.handleHandshake(e.takeHandshake())
			}
		}
		if e.Stats().InitiationsSteered == 0 {
			t.Error("no replay was steered, so the test shows nothing")
		}
		if e.handshakes.loadedUntil == 0 {
			t.Error("the gateway does not require cookies")
		}
		if n := e.Waiting(); n != 0 {
			t.Errorf("Waiting = %d, want the replays not to count as devices", n)
		}
	})
}

func TestSecretCacheIsBounded(t *testing.T) {
	var r staticSecretCache
	secret := someSecret(t)
	for i := range uint32(5 * maxCachedSecrets) {
		var k Key
		le.PutUint32(k[:], i)
		r.put(&peer{Remote: &noise.Remote{Key: k}, secret: secret})
		if _, ok := r.get(Key{}); !ok { // in use all the time
			t.Fatal("the cache has dropped the secret that is in constant use")
		}
	}
	if n := len(r.young) + len(r.old); n > 2*maxCachedSecrets {
		t.Errorf("the cache has %d secrets, want at most %d", n, 2*maxCachedSecrets)
	}
}

// A flood from the address and port of a connected device gets only one place in the priority queue.
func TestFloodInTheNameOfADevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		addSession(t, e, netip.MustParseAddr("10.0.0.9"))
		flood := vpntest.NewForger(e.identities.current().Public, nil)
		for range 20_000 {
			e.enqueue(flood.Next([16]byte{}), &vpntest.Endpoint{AddrPort: deviceAddr})
		}
		if n := e.handshakes.priority.size; n != 1 || !e.handshakes.underLoad(e.now()) {
			t.Errorf("%d initiations have priority, under load: %v; want 1 and true", n, e.handshakes.underLoad(e.now()))
		}
		if n := e.handshakes.regular.size; n != loadThreshold {
			t.Errorf("%d initiations wait without a cookie, want %d", n, loadThreshold)
		}
		replaced := e.count.replaced.Load()
		time.Sleep(time.Second)
		for range 100 {
			e.enqueue(flood.Next([16]byte{}), &vpntest.Endpoint{AddrPort: deviceAddr})
		}
		if n := e.count.replaced.Load() - replaced; e.handshakes.priority.size != 1 || n < priorityRate {
			t.Errorf("a second later, %d initiations have priority and %d were replaced; want 1 and at least %d", e.handshakes.priority.size, n, priorityRate)
		}
	})
}

// Config.Now stands still after the host's clock was set back.
func TestCookiesExpireWhileNowStandsStill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		stopped := time.Now()
		out := &recorder{Bind: e.cfg.Bind}
		e.cfg.Bind = out
		e.cfg.Now = func() time.Time { return stopped }
		device := newScriptedDevice(t, e)
		d := device.initiation(t)
		newCookie := func() noise.MAC {
			e.sendCookie(d)
			cookie, err := device.to.OpenCookie(out.sent[len(out.sent)-1], (*noise.MAC)(d.message()[116:]))
			if err != nil {
				t.Fatal(err)
			}
			return cookie
		}
		first := newCookie()
		time.Sleep(cookieLifetime)
		if newCookie() == first {
			t.Errorf("after %v the gateway sends the same cookie, want a new one", cookieLifetime)
		}
	})
}

// A removal may erase a device's cached secret between put and noteUnanswered.
func TestUnansweredInitiationOfARemovedDevice(t *testing.T) {
	var r staticSecretCache
	if r.noteUnanswered(Key{1}, time.Hour) {
		t.Error("noteUnanswered(a device without an entry) = true, want false")
	}
}
