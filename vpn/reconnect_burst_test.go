package vpn

import (
	"bytes"
	"context"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/vpn/vpntest"
)

// OpenInitiation returns what e would pass to its SteerFunc for the initiation m, but does not refuse replays.
func (e *Engine) OpenInitiation(tb testing.TB, m []byte) []byte {
	tb.Helper()
	id := e.identities.of(m)
	in, err := id.openInitiation(m)
	if err != nil {
		tb.Fatal(err)
	}
	secret, err := id.dh(in.device)
	if err == nil {
		in.verified, err = in.openTimestamp(&secret)
	}
	if err != nil {
		tb.Fatal(err)
	}
	return in.opened(m)
}

func TestInjectedInitiation(t *testing.T) {
	other, _ := vpntest.NewKey()
	for name, c := range map[string]struct {
		meanwhile func(*victim) error // runs while the initiation is queued
		responses uint64
	}{
		"answered once":       {func(*victim) error { return nil }, 1},
		"cluster key retired": {func(v *victim) error { return v.SetClusterKeys(ClusterKey{Private: other}) }, 0},
		"device removed": {func(v *victim) error {
			v.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }
			return nil
		}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newVictim(t)
			k, opened := v.scriptedDevice.identity.public, v.OpenInitiation(t, v.initiation())
			v.identities.current().scalar, v.identities.current().parsed = other, nil // decrypting the initiation again would fail
			v.Inject(k, opened, Route{Addr: intruder.AddrPort})
			v.Inject(k, opened, Route{Addr: intruder.AddrPort})
			if err := c.meanwhile(v); err != nil {
				t.Fatal(err)
			}
			for range 2 {
				v.handleHandshake(v.takeHandshake())
				time.Sleep(time.Second)
			}
			if s := v.Stats(); s.ResponsesSent != c.responses || s.StaleTimestamp != c.responses {
				t.Errorf("%s: %d responses, %d replays", name, s.ResponsesSent, s.StaleTimestamp)
			}
			if p := v.peer(k); p != nil && p.secret != [32]byte{} {
				t.Errorf("%s: the static shared secret was computed", name)
			}
		})
	}
}

// FuzzInject checks that no injected message confirms a session, and that none is answered without the mac1 of a cluster key.
func FuzzInject(f *testing.F) {
	e := idle(f)
	e.cfg.Bind = discardBind{e.cfg.Bind}
	e.cfg.Lookup = func(k Key) (Device, bool) { return Device{Key: k}, true }
	k := newScriptedDevice(f, e)
	opened := e.OpenInitiation(f, k.initiation(f).message())
	for _, seed := range [][]byte{nil, opened[:initiationSize], flip(opened, 0), flip(opened, 120), flip(opened, 150), append(opened, 0)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		before, unchanged := e.Stats().ResponsesSent, bytes.Clone(b)
		e.Inject(k.public, b, Route{Addr: intruder.AddrPort})
		if d := e.takeHandshake(); d != nil {
			e.handleHandshake(d)
		}
		valid := len(b) == OpenedInitiationSize && e.identities.addressed(b[:initiationSize])
		if (e.Stats().ResponsesSent > before && !valid) || e.Count() != 0 || !bytes.Equal(b, unchanged) {
			t.Fatalf("%+v", e.Stats())
		}
	})
}

func TestBackupPeersWaitForBacklog(t *testing.T) {
	for name, c := range map[string]struct {
		regular   int
		authentic bool
		now       time.Duration
		before    int // regular initiations that are taken before the backup peer's
	}{
		"backlog":        {200, true, 1, 200 - backlogThreshold + 1},
		"short queue":    {backlogThreshold - 1, true, 1, 0},
		"almost expired": {200, true, maxWait, 200 - backlogThreshold + 1},
		"flood":          {200, false, 1, 0},
	} {
		q, backup := newHandshakeQueue(), initiationFrom(0)
		q.put(&q.backup, backup, 1)
		for n := range c.regular {
			q.put(&q.regular, initiationFrom(1+n), 1)
		}
		before := 0
		for d, _ := q.take(c.now); d != backup; d, _ = q.take(c.now) {
			if before++; c.authentic {
				q.authentic()
			}
		}
		if before < c.before || before >= c.before+17 { // the backup queue has one turn of 17
			t.Errorf("%s: the backup peer waited for %d initiations, want %d and its turn", name, before, c.before)
		}
	}
}

// TestSlowGatewaySendsNoCookies has more devices boot than a gateway can answer before their initiations expire. Each device also
// initiates to a backup peer, and repeats both initiations until they are answered. The same initiations cause cookies if they fail
// authentication.
func TestSlowGatewaySendsNoCookies(t *testing.T) {
	const devices, boot, cost = 6000, 2 * time.Second, 2 * time.Millisecond
	for _, authentic := range []bool{true, false} {
		q, answered := newHandshakeQueue(), map[sender]bool{}
		for now := cost; now < 8*RekeyTimeout && len(answered) < 2*devices; now += cost {
			const perStep = int(devices * cost / boot)
			first := int((now-cost)%RekeyTimeout/cost) * perStep
			for n := first; n < min(first+perStep, devices); n++ {
				for _, queue := range []*fairQueue{&q.regular, &q.backup} {
					d := initiationFrom(n)
					if d.backupPeer = queue == &q.backup; !answered[d.sender()] {
						q.put(queue, d, now)
					}
				}
			}
			if d, _ := q.take(now); d != nil && authentic {
				q.authentic()
				answered[d.sender()] = true
			}
		}
		if loaded := q.timeLoaded(time.Hour) > 0; loaded == authentic || (authentic && len(answered) < 2*devices) {
			t.Errorf("authentic %v: under load %v, %d initiations answered", authentic, loaded, len(answered))
		}
	}
}

func TestDeferralRestartsOnlyAfterPause(t *testing.T) {
	for pause, want := range map[time.Duration]bool{RekeyTimeout - time.Second: false, RekeyTimeout + time.Second: true} {
		q, now := newHandshakeQueue(), time.Minute
		q.deferredUntil = time.Hour
		q.put(&q.backup, initiationFrom(0), now)
		for end := now + maxDeferral; q.defersBackup(now) && now <= end; {
			now += time.Second
		}
		if got := q.defersBackup(now + pause); got != want {
			t.Errorf("deferred after a pause of %v: %v", pause, got)
		}
	}
}

// A fenced gateway records no timestamp, so it cannot recognise replays.
func TestReplaysToFencedGatewayAreNoBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newVictim(t)
		time.Sleep(2 * time.Second)
		v.SetSendDeadline(time.Now().Add(-time.Second))
		m := v.initiation()
		for n := range 4 * backlogThreshold {
			v.enqueue(m, &vpntest.Endpoint{AddrPort: netip.AddrPortFrom(intruder.Addr(), uint16(1+n))})
		}
		for range 2 * minCredit {
			v.handleHandshake(v.takeHandshake())
		}
		if s := v.Stats(); s.Fenced != 2*minCredit || v.HasBacklog() {
			t.Errorf("%d initiations met the fence; backlog: %v", s.Fenced, v.HasBacklog())
		}
	})
}

// TestForgedBurstIsNoBacklog sends bursts that are too short to count as a flood. Each burst begins with an authentic initiation.
func TestForgedBurstIsNoBacklog(t *testing.T) {
	q := newHandshakeQueue()
	for range 2 * minCredit { // ordinary traffic
		q.put(&q.regular, initiationFrom(0), 1)
		q.take(1)
		q.authentic()
	}
	for burst := range 3 {
		for n := range 2 * backlogThreshold {
			q.put(&q.regular, initiationFrom(n), 1)
		}
		q.take(1)
		q.authentic()
		for ; q.regular.size > 0; q.take(1) {
			if q.hasBacklog(1) {
				t.Fatalf("burst %d: %d forged initiations count as a backlog", burst, q.regular.size)
			}
		}
	}
}

// TestDeferredBackupPeerIsAnswered has another gateway report a backlog for some time. No further message wakes the worker.
func TestDeferredBackupPeerIsAnswered(t *testing.T) {
	for name, c := range map[string]struct {
		backlog, wait              time.Duration
		trunk, loaded, gatewayDown bool
	}{
		"short backlog":   {backlog: time.Second, wait: time.Second},
		"lasting backlog": {backlog: time.Minute, wait: maxDeferral},
		"trunk":           {backlog: time.Minute, trunk: true},
		"gateway down":    {backlog: time.Minute, gatewayDown: true},
		"under load":      {backlog: time.Minute, loaded: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			private, _ := vpntest.NewKey()
			gatewayKey, public := vpntest.NewKey()
			e, err := New(Config{
				PrivateKey: private, GatewayKey: gatewayKey, TUN: vpntest.NewTUN(0),
				Bind:   vpntest.NewInternet(1).Bind(netip.MustParseAddr("192.0.2.1")),
				Lookup: func(k Key) (Device, bool) { return Device{Key: k}, true },
			})
			if err != nil {
				t.Fatal(err)
			}
			defer e.Close()
			k := newScriptedDevice(t, e)
			if k.to, k.secret, err = k.newRemote(public); err != nil {
				t.Fatal(err)
			}
			if c.trunk {
				e.SetTrunks(Trunk{ID: PartnerID{1}, Key: k.public, Alive: true, Addrs: []netip.AddrPort{intruder.AddrPort}})
			}
			out := &recorder{Bind: e.cfg.Bind}
			e.cfg.Bind = out
			e.SetGatewayDown(c.gatewayDown)
			e.DeferBackupPeers()
			e.enqueue(k.initiation(t).message(), intruder)
			if c.loaded {
				e.handshakes.loadedUntil = e.now() + time.Minute
			}

			ctx, cancel := context.WithCancel(t.Context())
			var group errgroup.Group
			group.Go(func() error { return e.handshakeWorker(ctx) })
			var waited time.Duration
			for synctest.Wait(); out.count.Load() == 0 && waited < 2*maxDeferral; synctest.Wait() {
				if waited < c.backlog {
					e.DeferBackupPeers()
				}
				time.Sleep(deferTime / 2)
				if waited += deferTime / 2; waited%RekeyTimeout == 0 {
					e.enqueue(k.initiation(t).message(), intruder)
				}
			}
			cancel()
			if err := group.Wait(); err != nil || waited < c.wait || waited > c.wait+2*deferTime {
				t.Errorf("%s: answered after %v, want %v; error: %v", name, waited, c.wait, err)
			}
		})
	}
}
