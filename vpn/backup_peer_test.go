package vpn

import (
	"bytes"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

var (
	router    = netip.MustParseAddrPort("203.0.113.1:1001")
	rebooted  = netip.MustParseAddrPort("203.0.113.1:2002") // the router's port after it restarted
	elsewhere = netip.MustParseAddrPort("198.51.100.66:666")
	nowhere   netip.AddrPort
)

// testBackupPeer is a device's backup peer for a gateway that is not running. It is also that gateway's bind.
type testBackupPeer struct {
	conn.Bind
	tb       testing.TB
	engine   *Engine
	device   Device
	removed  bool
	id       *noise.Identity
	to       *noise.Remote
	secret   noise.Secret
	pending  *outgoing
	keys     *keypair
	received []byte // the last datagram from the gateway
}

func newTestBackupPeer(tb testing.TB) *testBackupPeer {
	s := &testBackupPeer{tb: tb, engine: newStoppedEngine(tb)}
	private, public := vpntest.NewKey()
	s.device = Device{Key: public, PresharedKey: Key{1}}
	s.id, _ = noise.NewIdentity(private)
	private, public = vpntest.NewKey()
	s.engine.backupPeers, _ = newBackupPeerTable(private)
	s.to, s.secret, _ = newRemote(s.id, public)
	s.Bind = s.engine.cfg.Bind
	s.engine.cfg.Bind = s
	s.engine.cfg.Lookup = func(k Key) (Device, bool) { return s.device, k == s.device.Key && !s.removed }
	return s
}

func (s *testBackupPeer) Send(m [][]byte, _ conn.Endpoint) error {
	s.received = bytes.Clone(m[0])
	return nil
}

// deliver returns the gateway's answer to a datagram; nil: none.
func (s *testBackupPeer) deliver(m []byte, from netip.AddrPort) []byte {
	s.received = nil
	s.wait(2 * initiationInterval)
	r := &receiver{engine: s.engine}
	r.datagram(bytes.Clone(m), len(m), &vpntest.Endpoint{AddrPort: from}, s.engine.now())
	if len(r.out) > 0 {
		s.tb.Fatal("a packet of a backup peer went to the TUN")
	}
	if d := s.engine.takeHandshake(); d != nil {
		s.engine.handleHandshake(d)
	}
	if d := s.engine.handshakes.takeNeedCookie(); d != nil {
		s.engine.sendCookie(d)
	}
	return s.received
}

func (s *testBackupPeer) wait(d time.Duration) {
	s.engine.AdvanceClock(d)
	s.engine.backupPeers.expire(s.engine.now())
}

func atSecond(n int64) Timestamp { return stamp(time.Unix(1e9+n, 0)) }

func (s *testBackupPeer) initiation(second int64) []byte {
	m, out, _ := newInitiation(s.id, s.to, &s.secret, 7, atSecond(second))
	s.to.PutMAC1(m[:])
	s.pending = out
	return m[:]
}

// handshake sends the initiation that was made last.
func (s *testBackupPeer) handshake(initiation []byte) {
	s.tb.Helper()
	m := s.deliver(initiation, router)
	if messageType(m) != typeResponse || !s.id.CheckMAC1(m) {
		s.tb.Fatalf("the answer is %x, want a response: %+v", m, s.engine.Stats())
	}
	k, err := s.id.Finish(s.pending.Outgoing, &s.device.PresharedKey, m)
	if err != nil {
		s.tb.Fatal(err)
	}
	s.keys = newKeypair(nil, nil, &k, 0, true)
}

func (s *testBackupPeer) transport(size int) []byte {
	m, _ := s.keys.sealer.seal(make([]byte, keepaliveSize+size), size)
	return m
}

// open opens the NAT mapping with a handshake, whose timestamp is atSecond(second), and a keepalive.
func (s *testBackupPeer) open(second int64) {
	s.tb.Helper()
	s.handshake(s.initiation(second))
	s.deliver(s.transport(0), router)
	s.wantMapping("after a handshake", router)
}

// wantMapping checks the address at which the gateway believes the NAT mapping to be open.
func (s *testBackupPeer) wantMapping(when string, want netip.AddrPort) {
	s.tb.Helper()
	if got, open := s.engine.BackupPeer(s.device.Key); got != want || open != want.IsValid() {
		s.tb.Fatalf("%s the path leads to %v, want %v", when, got, want)
	}
}

// wantEvent checks that the gateway has queued exactly one event about the backup peer.
func (s *testBackupPeer) wantEvent(at netip.AddrPort, newKeys bool) {
	s.tb.Helper()
	events := s.engine.backupPeers.takeEvents()
	if len(events) != 1 || events[0].Device != s.device.Key {
		s.tb.Fatalf("the events are %v, want one about the device", events)
	}
	if e := events[0]; e.Endpoint != at || e.NewKeys != newKeys {
		s.tb.Fatalf("the event has the endpoint %v and NewKeys %v, want %v and %v", e.Endpoint, e.NewKeys, at, newKeys)
	}
}

func TestBackupPeerLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestBackupPeer(t)
		s.engine.SetSendDeadline(time.Time{}) // a backup peer is answered even while the gateway is fenced
		s.handshake(s.initiation(0))
		s.wantMapping("before the first keepalive", nowhere)
		s.deliver(s.transport(0), router)
		s.wantEvent(router, true)
		s.wait(50 * time.Second)
		s.wantMapping("after one lost keepalive", router)

		// Only a keepalive under the current keys moves the mapping.
		s.deliver(s.transport(0), rebooted)
		s.wantEvent(rebooted, false)
		s.deliver(s.transport(64), router)
		s.wantMapping("after payload", rebooted)
		old := s.transport(0)
		s.open(120)
		s.wantEvent(router, true)
		s.deliver(old, rebooted)
		s.wantMapping("after a keepalive under former keys", router)

		// In silence the mapping closes, then the keys expire, and then the peer is erased.
		s.wait(backupPeerTimeout)
		s.wantEvent(nowhere, false)
		s.wait(RejectAfterTime - backupPeerTimeout)
		s.deliver(s.transport(0), router)
		s.wantMapping("after a keepalive under expired keys", nowhere)
		s.wait(eraseAfter)
		if n := s.engine.backupPeers.byDevice.Len() + s.engine.backupPeers.byIndex.Len() + len(s.engine.allPeers()); n != 0 {
			t.Errorf("after eraseAfter, %d entries are left, want 0", n)
		}
	})
}

func TestBackupPeerTellsRekeyFromBoot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for name, c := range map[string]struct {
			age, silence time.Duration // before and after the last keepalive under the first keys
			from         netip.AddrPort
			rekey        bool
		}{
			"rekey":             {RekeyAfterTime, 0, router, true},
			"a retry":           {RekeyAfterTime, RekeyTimeout, router, true},
			"a needless retry":  {0, RekeyTimeout, router, true},
			"keys were not due": {time.Minute, 0, router, false},
			"after a pause":     {RekeyAfterTime, 10 * time.Second, router, false},
			"at another port":   {RekeyAfterTime, 0, rebooted, false},
		} {
			s := newTestBackupPeer(t)
			s.open(0)
			s.wait(c.age)
			s.deliver(s.transport(0), c.from)
			s.wait(c.silence)
			s.open(200)
			e := s.engine.backupPeers.takeEvents()[0]
			if e.Rekey != c.rekey {
				t.Errorf("%s: the event has Rekey %v, want %v", name, e.Rekey, c.rekey)
			}
			if want := TimeOf(atSecond(200)); stamp(e.Initiated) != atSecond(200) {
				t.Errorf("%s: the event has Initiated %v, want %v", name, e.Initiated, want)
			}
		}
	})
}

// CloseBackupPeer closes the mapping only if it is still at the given address.
func TestCloseBackupPeerVoidsLateEvent(t *testing.T) {
	s := newTestBackupPeer(t)
	s.open(0)
	s.engine.CloseBackupPeer(s.device.Key, rebooted)
	s.wantEvent(router, true)
	s.deliver(s.transport(0), router)
	s.engine.CloseBackupPeer(s.device.Key, router)
	s.wantEvent(nowhere, false)
	s.deliver(s.transport(0), rebooted)
	s.wantEvent(rebooted, false)
}

func TestBackupPeerIgnoresReplays(t *testing.T) {
	s := newTestBackupPeer(t)
	initiation := s.initiation(0)
	s.handshake(initiation)
	first, second := s.transport(0), s.transport(0)
	s.deliver(first, elsewhere)
	s.wantMapping("after a copy that overtook the first keepalive", nowhere)
	s.deliver(first, router)
	s.deliver(second, elsewhere)
	s.deliver(second, router)
	s.wantMapping("after a copy that overtook the second", router)
	for _, m := range [][]byte{initiation, first, second} {
		if s.deliver(m, elsewhere) != nil {
			t.Error("a replay was answered")
		}
		s.wantMapping("after a replay", router)
	}
	s.deliver(s.initiation(1), elsewhere)
	s.wantMapping("after an initiation that was held back", router)
	s.wait(backupPeerTimeout)
	s.deliver(second, router)
	s.wantMapping("after a replay with a forged source", nowhere)
}

func TestBackupPeerTimestamps(t *testing.T) {
	s := newTestBackupPeer(t)
	s.device.Received = atSecond(1000)
	if s.deliver(s.initiation(900), elsewhere) != nil {
		t.Error("a gateway that has just started answers an old recording")
	}
	s.engine.backupPeers.started = TimeOf(atSecond(1000))
	if s.deliver(s.initiation(999), elsewhere) != nil {
		t.Error("the gateway answers an initiation from just before its start")
	}
	s.open(1000) // at the same moment as to the cluster

	s.device.Received = Timestamp{}
	s.device.ClockReset = 1
	s.deliver(s.initiation(1000), elsewhere) // looks new after the reset, and must not lock the device out
	s.open(5)
}

func TestBackupPeerOfRemovedDevice(t *testing.T) {
	s := newTestBackupPeer(t)
	s.open(0)
	s.removed = true
	s.engine.Refresh()
	s.wantEvent(nowhere, false)
	s.deliver(s.transport(0), router)
	if s.deliver(s.initiation(1), router) != nil {
		t.Error("the initiation of a removed device was answered")
	}
	s.wantMapping("in the end", nowhere)
}

func TestBackupPeerUnderLoad(t *testing.T) {
	s := newTestBackupPeer(t)
	s.engine.handshakes.loadedUntil = s.engine.now() + time.Hour
	m := s.initiation(0)
	reply := s.deliver(m, router)
	if messageType(reply) != typeCookie {
		t.Fatalf("the answer is %x, want a cookie reply", reply)
	}
	cookie, err := s.to.OpenCookie(reply, (*noise.MAC)(m[116:]))
	if err != nil {
		t.Fatal("the cookie is not sealed for the gateway key")
	}
	noise.PutMAC2(m, &cookie)
	s.handshake(m)

	for _, backupPeer := range []bool{false, true} {
		d := newHandshakeMessage(m, &vpntest.Endpoint{AddrPort: router})
		d.backupPeer = backupPeer
		if replaced, _ := s.engine.handshakes.put(&s.engine.handshakes.priority, d, s.engine.now()); replaced {
			t.Error("a device's initiations to two keys displace each other")
		}
	}
}

// FuzzBackupPeer sends datagrams with what an eavesdropper knows: the receiver index and the public gateway key.
func FuzzBackupPeer(f *testing.F) {
	f.Add(append([]byte{4, 0, 0, 0, 0, 0, 0, 0, 9}, make([]byte, keepaliveSize-9)...))
	f.Add(append([]byte{1}, make([]byte, initiationSize-1)...))
	f.Fuzz(func(t *testing.T, m []byte) {
		s := newTestBackupPeer(t)
		s.open(0)
		m = bytes.Clone(m)
		switch messageType(m) {
		case typeTransport:
			le.PutUint32(m[4:], s.keys.sealer.remote)
		case typeInitiation:
			s.to.PutMAC1(m)
		}
		if s.deliver(m, elsewhere) != nil {
			t.Error("the eavesdropper's datagram was answered")
		}
		s.wantMapping("after the eavesdropper's datagram", router)
		s.deliver(s.transport(0), rebooted)
		s.wantMapping("after the device's next keepalive", rebooted)
	})
}

// A device sends a keepalive every 25 s and rekeys every 125 s. Its NAT mapping must count as open all the time.
func TestBackupPeerStaysOpenWithKeepalives(t *testing.T) {
	s := newTestBackupPeer(t)
	s.open(0)
	s.wantEvent(router, true)
	for elapsed := time.Duration(0); elapsed < vpntest.IdleRekey; elapsed += vpntest.IdleKeepalive {
		s.wait(vpntest.IdleKeepalive)
		s.wantMapping("before a keepalive", router)
		s.deliver(s.transport(0), router)
	}
	for _, e := range s.engine.backupPeers.takeEvents() {
		if e.Endpoint != router {
			t.Errorf("the gateway reports the mapping at %v, want only %v", e.Endpoint, router)
		}
	}
}
