package vpn

import (
	"bytes"
	"errors"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

// OpenInitiation returns what e would pass to its SteerFunc for the initiation m, but does not refuse replays.
func (e *Engine) OpenInitiation(tb testing.TB, m []byte) []byte {
	tb.Helper()
	id := e.identities.of(m)
	in, err := id.OpenInitiation(m)
	if err != nil {
		tb.Fatal(err)
	}
	secret, err := id.Shared(noise.NewRemote(in.Device))
	if err == nil {
		_, err = in.OpenTimestamp(&secret)
	}
	if err != nil {
		tb.Fatal(err)
	}
	return in.Opened(m)
}

// An initiation that another gateway has authenticated is answered without being decrypted again, but only once, and only
// if the device and the cluster key are still valid.
func TestInjectedInitiation(t *testing.T) {
	other, _ := vpntest.NewKey()
	for name, c := range map[string]struct {
		meanwhile func(*badInputTarget) error // runs while the initiation is queued
		responses uint64
	}{
		"answered once":       {func(*badInputTarget) error { return nil }, 1},
		"cluster key retired": {func(v *badInputTarget) error { return v.SetClusterKeys(ClusterKey{Private: other}) }, 0},
		"device removed": {func(v *badInputTarget) error {
			v.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }
			return nil
		}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newBadInputTarget(t)
			k := v.scriptedDevice.Identity.Public
			opened := v.OpenInitiation(t, v.initiation())
			v.identities.current().Public[0]++ // enters the transcript hash, so decrypting the initiation again would fail
			v.Inject(k, opened, Route{Addr: intruder.AddrPort})
			v.Inject(k, opened, Route{Addr: intruder.AddrPort})
			if err := c.meanwhile(v); err != nil {
				t.Fatal(err)
			}
			for range 2 {
				v.handleHandshake(v.takeHandshake())
				time.Sleep(time.Second)
			}
			v.WantCounters(t, name, Counters{"ResponsesSent": c.responses, "StaleTimestamp": c.responses})
			if p := v.peer(k); p != nil && !p.secret.IsZero() {
				t.Errorf("%s: the static shared secret was computed", name)
			}
		})
	}
}

// FuzzInject checks that no injected message confirms a session, and that none is answered without the mac1 of a cluster key.
func FuzzInject(f *testing.F) {
	e := newStoppedEngine(f)
	e.cfg.Bind = discardBind{e.cfg.Bind}
	e.cfg.Lookup = func(k Key) (Device, bool) { return Device{Key: k}, true }
	k := newScriptedDevice(f, e)
	opened := e.OpenInitiation(f, k.initiation(f).message())
	for _, seed := range [][]byte{nil, opened[:initiationSize], flip(opened, 0), flip(opened, 120), flip(opened, 150), append(opened, 0)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		before := e.Stats().ResponsesSent
		unchanged := bytes.Clone(b)
		e.Inject(k.Public, b, Route{Addr: intruder.AddrPort})
		if d := e.takeHandshake(); d != nil {
			e.handleHandshake(d)
		}
		valid := len(b) == noise.OpenedInitiationSize && e.identities.addressed(b[:initiationSize])
		if e.Stats().ResponsesSent > before && !valid {
			t.Error("Inject answered a message without the mac1 of a cluster key")
		}
		if n := e.Count(); n != 0 {
			t.Errorf("Count = %d after Inject, want no confirmed session", n)
		}
		if !bytes.Equal(b, unchanged) {
			t.Error("Inject modified its argument")
		}
	})
}

// Only a long queue of authentic initiations is a backlog.
func TestBacklog(t *testing.T) {
	for name, c := range map[string]struct {
		waiting                int
		known, authentic, want bool
	}{
		"new devices":     {waiting: 200, authentic: true, want: true},
		"known addresses": {waiting: 200, known: true, authentic: true, want: true},
		"short queue":     {waiting: backlogThreshold - 1, authentic: true},
		"flood":           {waiting: 200},
	} {
		q := newHandshakeQueue()
		queue := &q.regular
		if c.known {
			queue = &q.priority
		}
		for n := range minCredit + c.waiting {
			q.put(queue, initiationFrom(n), 1)
		}
		for range minCredit {
			q.take(1)
			if c.authentic {
				q.authentic()
			}
		}
		if got := q.hasBacklog(1); got != c.want {
			t.Errorf("%s: hasBacklog = %v, want %v", name, got, c.want)
		}
	}
}

// TestSlowGatewaySendsNoCookies has more devices boot than a gateway can answer before their initiations expire. Each device also
// initiates to a backup peer, and repeats both initiations until they are answered. The same initiations cause cookies if they fail
// authentication.
func TestSlowGatewaySendsNoCookies(t *testing.T) {
	const devices, boot, cost = 6000, 2 * time.Second, 2 * time.Millisecond
	for _, authentic := range []bool{true, false} {
		q := newHandshakeQueue()
		answered := map[sender]bool{}
		for now := cost; now < 8*RekeyTimeout && len(answered) < 2*devices; now += cost {
			const perStep = int(devices * cost / boot)
			first := int((now-cost)%RekeyTimeout/cost) * perStep
			for n := first; n < min(first+perStep, devices); n++ {
				for _, queue := range []*fairQueue{&q.regular, &q.backup} {
					d := initiationFrom(n)
					d.backupPeer = queue == &q.backup
					if !answered[d.sender()] {
						q.put(queue, d, now)
					}
				}
			}
			if d, _ := q.take(now); d != nil && authentic {
				q.authentic()
				answered[d.sender()] = true
			}
		}
		if loaded := q.timeLoaded(time.Hour) > 0; loaded == authentic {
			t.Errorf("authentic initiations: %v; cookies were required: %v, want %v", authentic, loaded, !authentic)
		}
		if authentic && len(answered) < 2*devices {
			t.Errorf("%d initiations were answered, want %d", len(answered), 2*devices)
		}
	}
}

func TestDeferredBackupPeersAreNoFlood(t *testing.T) {
	q := newHandshakeQueue()
	q.deferred = true
	for _, now := range []time.Duration{1, maxWait - time.Second} { // the network has delayed the first initiations
		for n := range queueSize + 1 {
			q.put(&q.backup, initiationFrom(n), now)
		}
	}
	for n := range 2 * floodSuspects { // a few removed devices retry, too
		q.put(&q.regular, initiationFrom(n), maxWait)
		q.take(maxWait)
	}
	if d := q.timeLoaded(time.Hour); d > 0 {
		t.Errorf("cookies were required for %v, want never", d)
	}
	if q.backup.size != queueSize {
		t.Errorf("%d initiations of backup peers are queued, want %d", q.backup.size, queueSize)
	}
}

// A fenced gateway records no timestamp, so it cannot recognise replays.
func TestReplaysToFencedGatewayAreNoBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newBadInputTarget(t)
		time.Sleep(2 * time.Second)
		v.SetSendDeadline(time.Now().Add(-time.Second))
		m := v.initiation()
		for n := range 4 * backlogThreshold {
			v.enqueue(m, &vpntest.Endpoint{AddrPort: netip.AddrPortFrom(intruder.Addr(), uint16(1+n))})
		}
		for range 2 * minCredit {
			v.handleHandshake(v.takeHandshake())
		}
		v.WantCounters(t, "after the replays", Counters{"Fenced": 2 * minCredit})
		if v.HasBacklog() {
			t.Error("HasBacklog = true, want false")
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

// backupGateway is an engine of which only one handshake worker runs. It knows every device.
type backupGateway struct {
	*Engine
	public Key // the gateway key
	out    *recorder
}

func newBackupGateway(t *testing.T) *backupGateway {
	private, _ := vpntest.NewKey()
	gatewayKey, public := vpntest.NewKey()
	e, err := New(Config{
		PrivateKey: private,
		GatewayKey: gatewayKey,
		TUN:        vpntest.NewTUN(0),
		Bind:       vpntest.NewInternet(1).Bind(netip.MustParseAddr("192.0.2.1")),
		Lookup:     func(k Key) (Device, bool) { return Device{Key: k}, true },
	})
	if err != nil {
		t.Fatal(err)
	}
	g := &backupGateway{
		Engine: e,
		public: public,
		out:    &recorder{Bind: e.cfg.Bind},
	}
	e.cfg.Bind = g.out
	var group errgroup.Group
	group.Go(func() error { return e.handshakeWorker(t.Context()) })
	t.Cleanup(func() {
		if err := errors.Join(group.Wait(), e.Close()); err != nil {
			t.Error(err)
		}
	})
	return g
}

// newBackupPeer returns the key of a new device, and an initiation of its backup peer.
func (g *backupGateway) newBackupPeer(t *testing.T) (Key, []byte) {
	k := newScriptedDevice(t, g.Engine)
	var err error
	if k.to, k.secret, err = newRemote(k.Identity, g.public); err != nil {
		t.Fatal(err)
	}
	return k.Public, k.initiation(t).message()
}

func (g *backupGateway) responses() int {
	synctest.Wait()
	return int(g.out.count.Load())
}

// confirm passes in the first keepalive of a backup peer, if its initiation has been answered.
func (g *backupGateway) confirm(device Key, from *vpntest.Endpoint) {
	synctest.Wait()
	if h := g.backupPeers.byDevice.Get(device); h != nil {
		kp := newKeypair(nil, nil, &noise.Keys{Send: h.next.key, Remote: h.next.index}, 0, true)
		m, _ := kp.sealer.seal(make([]byte, keepaliveSize), 0)
		g.handleBackupPeerMessage(m, from, g.now())
	}
}

func TestDeferredBackupPeerIsAnswered(t *testing.T) {
	for name, c := range map[string]struct{ connected, trunk, loaded, waits bool }{
		"new device":       {waits: true},
		"connected device": {connected: true, waits: true},
		"trunk":            {trunk: true},
		"under load":       {connected: true, loaded: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			g := newBackupGateway(t)
			k, m := g.newBackupPeer(t)
			if c.trunk {
				g.SetTrunks(Trunk{ID: PartnerID{1}, Key: k, Alive: true, Addrs: []netip.AddrPort{intruder.AddrPort}, Secrets: []Key{{1}}})
			}
			if c.connected {
				g.knownSources.move(nil, newEndpoint(intruder))
			}
			before := g.responses()
			if c.loaded {
				g.handshakes.loadedUntil = g.now() + time.Minute
			}
			g.DeferBackupPeers(true)
			g.enqueue(m, intruder)
			time.Sleep(time.Second)
			if waits := g.responses() == before; waits != c.waits {
				t.Errorf("%s: the response is deferred: %v, want %v", name, waits, c.waits)
			}
			if got := g.BackupPeerWaits(intruder.AddrPort); got != c.waits {
				t.Errorf("%s: BackupPeerWaits = %v, want %v", name, got, c.waits)
			}
			g.DeferBackupPeers(false)
			if n := g.responses() - before; n != 1 {
				t.Errorf("%s: %d responses after the deferral, want 1", name, n)
			}
		})
	}
}

func TestConfirmationsPaceBackupPeers(t *testing.T) {
	const window, more = int(backupWindow / backupPace), 10
	for confirms, atOnce := range map[bool]int{true: window + more, false: window} {
		synctest.Test(t, func(t *testing.T) {
			g := newBackupGateway(t)
			for n := range window + more {
				k, m := g.newBackupPeer(t)
				from := &vpntest.Endpoint{AddrPort: initiationFrom(n).addr}
				g.enqueue(m, from)
				if confirms {
					g.confirm(k, from)
				}
			}
			if n := g.responses(); n != atOnce {
				t.Errorf("devices confirm: %v; %d responses at once, want %d", confirms, n, atOnce)
			}
			time.Sleep(more * backupPace)
			if n := g.responses(); n != window+more {
				t.Errorf("devices confirm: %v; %d responses in the end, want %d", confirms, n, window+more)
			}
		})
	}
}
