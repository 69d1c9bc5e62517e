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
		at   time.Duration
		want int
	}{{time.Hour, 10}, {time.Hour, 0}, {time.Hour + 50*time.Millisecond, 5}, {2 * time.Hour, 10}, {time.Hour, 0}} {
		if got := count(c.at); got != c.want {
			t.Errorf("%d at %v, want %d", got, c.at, c.want)
		}
	}
}

// TestDevicesAreAuthenticatedBeforeSteering shows that an initiation which only names a device gets to nobody and costs
// one X25519 less from the second time on.
func TestDevicesAreAuthenticatedBeforeSteering(t *testing.T) {
	_, public := vpntest.NewKey()
	e := idle(t, Device{Key: public})
	e.cfg.Steer = func(Key, Route, []byte) bool {
		t.Error("asked who answers what nobody has proven")
		return true
	}
	forger := vpntest.NewForger(e.identities.current().Public, [][32]byte{public})
	for range 3 {
		e.handleHandshake(newHandshakeMessage(forger.Next([16]byte{}), &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}))
	}
	if s := e.Stats(); s.BadHandshake != 3 || s.UnknownDevice != 0 || len(e.allPeers()) != 0 {
		t.Errorf("%+v", s)
	}
	e.staticSecrets.young[public].secret = someSecret(t) // a newly computed secret would differ
	d, ok := e.staticSecrets.get(public)
	if p, err := e.newPeer(Device{Key: public}, e.identities.current()); !ok || err != nil || p.secret != d.secret || p.secret.IsZero() {
		t.Error("what was derived was not kept")
	}
}

// TestReplaysAreNotSteered replays an initiation where there is no state of the device any more, or never was.
func TestReplaysAreNotSteered(t *testing.T) {
	e := idle(t)
	out := &recorder{Bind: e.cfg.Bind}
	e.cfg.Bind = out
	k := newScriptedDevice(t, e)
	device, asked := Device{Key: k.Public}, 0
	e.cfg.Lookup = func(Key) (Device, bool) { return device, true }
	e.cfg.Steer = func(Key, Route, []byte) bool { asked++; return true }
	d := k.initiation(t)
	e.handleHandshake(d)
	if len(out.sent) != 1 || asked != 1 || len(e.allPeers()) != 1 {
		t.Fatalf("%d answers, asked %d times, %d sessions", len(out.sent), asked, len(e.allPeers()))
	}
	device.Received = e.allPeers()[0].received
	e.Drop(k.Public)
	e.handleHandshake(newHandshakeMessage(d.message(), intruder))
	e.Inject(k.Public, e.OpenInitiation(t, d.message()), Route{Addr: intruder.AddrPort})
	e.handleHandshake(e.takeHandshake())
	if s := e.Stats(); s.StaleTimestamp != 2 || len(out.sent) != 1 || asked != 1 || len(e.allPeers()) != 0 {
		t.Errorf("%d answers, asked %d times, %d sessions: %+v", len(out.sent), asked, len(e.allPeers()), s)
	}
	if n := e.indices.made<<entryBits - uint32(len(e.indices.free)); n != 0 {
		t.Errorf("%d indices in use", n)
	}
	device.Received = Timestamp{} // to show that nothing else refuses it
	e.handleHandshake(d)
	if len(out.sent) != 2 {
		t.Error("not answered without the memory")
	}
}

// TestSteeredReplaysAreAFlood sends one recorded initiation from many addresses to a gateway that passes it on.
func TestSteeredReplaysAreAFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := idle(t)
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
		if s := e.Stats(); s.InitiationsSteered == 0 || e.handshakes.loadedUntil == 0 || e.Waiting() != 0 {
			t.Errorf("%d count as devices: %+v", e.Waiting(), s)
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
			t.Fatal("what is used is forgotten")
		}
	}
	if n := len(r.young) + len(r.old); n > 2*maxCachedSecrets {
		t.Errorf("%d are kept", n)
	}
}

// TestFloodInTheNameOfADevice comes from the address and port of a connected one, which has precedence.
func TestFloodInTheNameOfADevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := idle(t)
		live(t, e, netip.MustParseAddr("10.0.0.9"))
		flood := vpntest.NewForger(e.identities.current().Public, nil)
		for range 20_000 {
			e.enqueue(flood.Next([16]byte{}), &vpntest.Endpoint{AddrPort: deviceAddr})
		}
		if n := e.handshakes.priority.size; n != 1 || !e.handshakes.underLoad(e.now()) {
			t.Errorf("%d wait before others, under load: %v", n, e.handshakes.underLoad(e.now()))
		}
		if n := e.handshakes.regular.size; n != loadThreshold {
			t.Errorf("%d wait without a cookie", n)
		}
		replaced := e.count.replaced.Load()
		time.Sleep(time.Second)
		for range 100 {
			e.enqueue(flood.Next([16]byte{}), &vpntest.Endpoint{AddrPort: deviceAddr})
		}
		if n := e.count.replaced.Load() - replaced; e.handshakes.priority.size != 1 || n < priorityRate {
			t.Errorf("%d wait before others, %d were replaced", e.handshakes.priority.size, n)
		}
	})
}

// Config.Now stands still after the host's clock was set back.
func TestCookiesExpireWhileNowStandsStill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, stopped := idle(t), time.Now()
		out := &recorder{Bind: e.cfg.Bind}
		e.cfg.Bind, e.cfg.Now = out, func() time.Time { return stopped }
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
