package vpn

import (
	cryptorand "crypto/rand"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/device"
)

// idle is an engine that is not running; its the test calls its functions.
func idle(tb testing.TB, devices ...Device) *Engine {
	tb.Helper()
	private, _ := vpntest.NewKey()
	e, err := New(Config{
		PrivateKey: private,
		Bind:       vpntest.NewInternet(1).Bind(netip.MustParseAddr("192.0.2.1")),
		TUN:        vpntest.NewTUN(0),
		Lookup: func(k Key) (Device, bool) {
			i := slices.IndexFunc(devices, func(d Device) bool { return d.Key == k })
			if i < 0 {
				return Device{}, false
			}
			return devices[i], true
		},
	})
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { e.Close() })
	e.SetSendDeadline(time.Now().Add(time.Hour))
	return e
}

// live gives e a confirmed session with a device at that inner address and returns the device's end of it.
func live(tb testing.TB, e *Engine, inner netip.Addr) (p *peer, far *keypair) {
	tb.Helper()
	_, public := vpntest.NewKey()
	p, err := e.newPeer(Device{Key: public, Addresses: []netip.Prefix{netip.PrefixFrom(inner, inner.BitLen())}}, e.identities.current())
	if err != nil {
		tb.Fatal(err)
	}
	p = e.addPeer(p)
	local, err := e.indices.reserve()
	if err != nil {
		tb.Fatal(err)
	}
	var a, b Key
	cryptorand.Read(a[:])
	cryptorand.Read(b[:])
	far = newKeypair(nil, nil, &noise.Keys{Send: a, Receive: b, Local: 7, Remote: local}, e.now(), true)
	kp := newKeypair(p, e.identities.current(), &noise.Keys{Send: b, Receive: a, Local: local, Remote: 7}, e.now(), false)
	p.mu.Lock()
	p.install(kp)
	e.indices.put(kp)
	p.mu.Unlock()
	e.confirmKeypair(kp, newEndpoint(&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}))
	return p, far
}

func TestIndicesAreUniqueAndFound(t *testing.T) {
	var table indexTable
	used := make(map[uint32]*keypair)
	for range 20000 {
		if len(used) > 0 && rand.IntN(3) == 0 {
			for index, kp := range used {
				table.remove(kp)
				table.release(index)
				table.release(index) // once more does nothing
				if table.get(index) != nil {
					t.Fatalf("%08x is found after its release", index)
				}
				delete(used, kp.local)
				break
			}
			continue
		}
		index, err := table.reserve()
		if err != nil || index == 0 || used[index] != nil {
			t.Fatalf("%08x, %v", index, err)
		}
		if table.get(index) != nil {
			t.Fatal("found before it was published")
		}
		used[index] = &keypair{local: index}
		table.put(used[index])
	}
	for index, kp := range used {
		if table.get(index) != kp {
			t.Fatalf("%08x is not found", index)
		}
		for _, other := range []uint32{index ^ 1<<slotBits, index ^ 1<<31, index + 1, ^index} {
			if got := table.get(other); got != used[other] {
				t.Fatalf("%08x gives the keypair of %08x", other, got.local)
			}
		}
	}
}

func TestIndicesRunOut(t *testing.T) {
	table := indexTable{made: 1<<pageBits - 1} // as if all pages but the last were in use
	for range 1 << entryBits {
		if _, err := table.reserve(); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := table.reserve(); err == nil {
		t.Fatal("more indices than slots")
	}
	last := uint32(1<<pageBits - 1)
	table.release(table.pages[last].Load().reserved[5])
	if index, err := table.reserve(); err != nil || index&slotMask != last<<entryBits|5 {
		t.Errorf("%08x, %v", index, err)
	}
}

func TestScheduleIsOrdered(t *testing.T) {
	s := newSchedule()
	model := make(map[*peer]time.Duration)
	peers := make([]*peer, 50)
	for i := range peers {
		peers[i] = new(peer)
	}
	for range 20000 {
		p := peers[rand.IntN(len(peers))]
		switch rand.IntN(4) {
		case 0, 1:
			when := time.Duration(1 + rand.IntN(1000))
			s.at(p, when)
			if old, ok := model[p]; !ok || when < old {
				model[p] = when
			}
		case 2:
			s.remove(p)
			delete(model, p)
		case 3:
			first := time.Duration(0)
			for _, when := range model {
				first = earliest(first, when)
			}
			now := time.Duration(rand.IntN(1000))
			p, next := s.pop(now)
			switch {
			case first == 0 && (p != nil || next != 0),
				first > now && (p != nil || next != first),
				first != 0 && first <= now && (p == nil || model[p] != first):
				t.Fatalf("at %d: %p %d, first is %d", now, p, next, first)
			}
			delete(model, p)
		}
	}
}

func TestAllowedIPs(t *testing.T) {
	var a allowedIPs
	p, q := new(peer), new(peer)
	prefixes := func(s ...string) (out []netip.Prefix) {
		for _, x := range s {
			out = append(out, netip.MustParsePrefix(x))
		}
		return out
	}
	check := func(addr string, want *peer) {
		t.Helper()
		if got := a.lookup(netip.MustParseAddr(addr)); got != want {
			t.Errorf("%s: wrong device", addr)
		}
	}
	check("10.0.0.1", nil)
	a.insert(p, prefixes("10.0.0.0/8", "fd00::/64"))
	a.insert(q, prefixes("10.1.0.0/16", "fd00::1/128"))
	check("10.0.0.1", p)
	check("10.1.2.3", q)
	check("fd00::1", q)
	check("fd00::2", p)
	check("192.0.2.1", nil)
	a.insert(q, prefixes("10.0.0.0/8"))
	a.remove(p, prefixes("10.0.0.0/8", "fd00::/64"))
	check("10.0.0.1", q)
	check("fd00::2", nil)
	got := canonical([]netip.Prefix{netip.MustParsePrefix("10.1.2.3/8"), {}, netip.MustParsePrefix("::ffff:10.9.0.0/112")})
	if !slices.Equal(got, prefixes("10.0.0.0/8", "10.9.0.0/16")) {
		t.Errorf("canonical: %v", got)
	}
}

func TestRequestsAreBounded(t *testing.T) {
	r := newInitiationQueue()
	endpoints := []*endpoint{{}, {}}
	for _, e := range endpoints {
		if !r.put(initiationRequest{key: Key{1}, target: e}) {
			t.Fatal("no room")
		}
	}
	q, ok := r.take()
	if !ok || q.key != (Key{1}) || q.target != endpoints[1] {
		t.Errorf("%+v", q)
	}
	if _, ok := r.take(); ok {
		t.Error("the takeover of one device waits twice")
	}
	for i := range maxRequests {
		if !r.put(initiationRequest{key: Key{byte(i), byte(i >> 8), byte(i >> 16)}, target: endpoints[0]}) {
			t.Fatalf("no room for request %d", i)
		}
	}
	if r.put(initiationRequest{key: Key{31: 1}, target: endpoints[0]}) || r.put(initiationRequest{peer: new(peer)}) {
		t.Error("more requests than allowed")
	}
	if len(r.calls) != maxRequests {
		t.Errorf("%d addresses for %d requests", len(r.calls), maxRequests)
	}
}

func TestEndedSessionLeavesNoSecrets(t *testing.T) {
	e := idle(t)
	p, _ := live(t, e, netip.MustParseAddr("10.0.0.9"))
	kp := p.current.Load()
	send, receive := aeadKey(kp.sealer.aead), aeadKey(kp.opener.aead)
	e.staged.Add(1)
	p.staged = [][]byte{make([]byte, 32)}
	if p.secret.IsZero() || *send == (Key{}) || *receive == (Key{}) {
		t.Fatal("no secrets to begin with")
	}
	e.Drop(p.Key)
	if !p.secret.IsZero() || p.psk != (Key{}) || *send != (Key{}) || *receive != (Key{}) {
		t.Error("secrets are left")
	}
	if e.indices.get(kp.local) != nil || e.peer(p.Key) != nil || e.allowed.lookup(netip.MustParseAddr("10.0.0.9")) != nil {
		t.Error("the device is still found")
	}
	if len(e.schedule.heap) != 0 || e.staged.Load() != 0 || e.confirmed.Load() != 0 {
		t.Error("something is left")
	}
}

func TestExpiredKeysAreErased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := idle(t)
		p, _ := live(t, e, netip.MustParseAddr("10.0.0.9"))
		kp := p.current.Load()
		send := aeadKey(kp.sealer.aead)
		time.Sleep(RejectAfterTime - time.Nanosecond)
		e.fireTimers(p, e.now())
		if *send == (Key{}) || p.current.Load() != kp {
			t.Error("erased too early")
		}
		time.Sleep(time.Nanosecond)
		e.fireTimers(p, e.now())
		if *send != (Key{}) || p.current.Load() != nil || e.indices.get(kp.local) != nil {
			t.Error("expired keys are left")
		}
	})
}

func TestCloseErasesKeys(t *testing.T) {
	e := idle(t)
	p, _ := live(t, e, netip.MustParseAddr("10.0.0.9"))
	send := aeadKey(p.current.Load().sealer.aead)
	if err := e.Close(); err != nil {
		t.Error(err)
	}
	if err := e.Close(); err != nil {
		t.Error(err)
	}
	if *send != (Key{}) || len(e.Sessions()) != 0 {
		t.Error("keys are left")
	}
	if err := e.Run(t.Context()); err != ErrClosed {
		t.Errorf("Run after Close: %v", err)
	}
}

func TestStagingIsBounded(t *testing.T) {
	e := idle(t)
	packet := vpntest.Packet(netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.9"), 17, make([]byte, 100))
	var peers []*peer
	for i := range stagedTotal/stagedPerPeer + 10 {
		p, _ := live(t, e, netip.MustParseAddr(fmt.Sprintf("10.0.%d.%d", i>>8, i&255)))
		p.current.Store(nil)
		for range stagedPerPeer + 3 {
			e.stage(p, packet, e.now())
		}
		if len(p.staged) > stagedPerPeer {
			t.Fatalf("%d packets wait", len(p.staged))
		}
		peers = append(peers, p)
	}
	if n := e.staged.Load(); n != stagedTotal {
		t.Errorf("%d packets wait", n)
	}
	for _, p := range peers {
		e.endSession(p, true)
	}
	if n := e.staged.Load(); n != 0 {
		t.Errorf("%d packets wait for nobody", n)
	}
}

func TestCookie(t *testing.T) {
	// The stock device's own checker shows what a device under load does.
	private, public := vpntest.NewKey()
	_ = private
	e := idle(t, Device{Key: public})
	p, err := e.newPeer(Device{Key: public}, e.identities.current())
	if err != nil {
		t.Fatal(err)
	}
	p = e.addPeer(p)
	to := newEndpoint(&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")})
	var checker device.CookieChecker
	checker.Init(public)
	source := []byte("source address")

	m, _, err := e.makeInitiation(p, to)
	if err != nil {
		t.Fatal(err)
	}
	if !checker.CheckMAC1(m[:]) || checker.CheckMAC2(m[:], source) {
		t.Fatal("mac1 is wrong or mac2 is right already")
	}
	reply, err := checker.CreateReply(m[:], le.Uint32(m[4:]), source)
	if err != nil {
		t.Fatal(err)
	}
	b := make([]byte, cookieSize)
	le.PutUint32(b, typeCookie)
	le.PutUint32(b[4:], reply.Receiver)
	copy(b[8:], reply.Nonce[:])
	copy(b[32:], reply.Cookie[:])
	bad := slices.Clone(b)
	bad[40] ^= 1
	e.handleCookie(bad)
	le.PutUint32(bad[4:], ^reply.Receiver)
	e.handleCookie(bad)
	if s := e.Stats(); s.BadHandshake != 2 || s.CookiesReceived != 0 {
		t.Errorf("%+v", s)
	}
	e.handleCookie(b)
	if m, _, err = e.makeInitiation(p, to); err != nil {
		t.Fatal(err)
	}
	if !checker.CheckMAC1(m[:]) || !checker.CheckMAC2(m[:], source) {
		t.Error("mac2 is wrong")
	}
	e.start = e.start.Add(-cookieLifetime)
	if m, _, err = e.makeInitiation(p, to); err != nil {
		t.Fatal(err)
	}
	if checker.CheckMAC2(m[:], source) {
		t.Error("an old cookie is used")
	}
}

func TestInitiationTime(t *testing.T) {
	_, public := vpntest.NewKey()
	e, date := idle(t, Device{Key: public}), time.Now().Add(time.Hour)
	e.cfg.InitiationTime = func() time.Time { return date }
	p, err := e.newPeer(Device{Key: public}, e.identities.current())
	if err != nil {
		t.Fatal(err)
	}
	p = e.addPeer(p)
	to := newEndpoint(&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")})
	if _, _, err := e.makeInitiation(p, to); err != nil || p.sent != stamp(date) {
		t.Errorf("the initiation is dated %v, want %v: %v", TimeOf(p.sent), date, err)
	}
}

func TestInitiationsPerDeviceAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		private, public := vpntest.NewKey()
		e := idle(t, Device{Key: public})
		far, err := noise.NewIdentity(private)
		if err != nil {
			t.Fatal(err)
		}
		to, secret, err := newRemote(far, e.identities.current().Public)
		if err != nil {
			t.Fatal(err)
		}
		ts := stamp(time.Now())
		initiation := func() {
			ts, _ = successor(ts)
			m, _, err := newInitiation(far, to, &secret, 1, ts)
			if err != nil {
				t.Fatal(err)
			}
			to.PutMAC1(m[:])
			e.handleHandshake(newHandshakeMessage(m[:], &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}))
		}
		for range 5 {
			initiation()
		}
		if s := e.Stats(); s.TooFrequent != 4 || s.ResponsesSent != 1 {
			t.Errorf("%+v", s)
		}
		for range 5 {
			time.Sleep(initiationInterval + 1)
			initiation()
		}
		if s := e.Stats(); s.TooFrequent != 4 || s.ResponsesSent != 6 {
			t.Errorf("%+v", s)
		}
		// Unconfirmed ones replace each other: one index, one session.
		if e.indices.made<<entryBits-uint32(len(e.indices.free)) != 1 || len(e.Sessions()) != 1 {
			t.Errorf("%d indices in use", e.indices.made<<entryBits-uint32(len(e.indices.free)))
		}
	})
}

func TestKeysAreRenewedAfterTooManyMessages(t *testing.T) {
	for _, next := range []uint64{RekeyAfterMessages/32 - counterMargin, RekeyAfterMessages/32 - 1, RekeyAfterMessages / 32} {
		synctest.Test(t, func(t *testing.T) {
			private, public := vpntest.NewKey()
			gatewayPrivate, gatewayPublic := vpntest.NewKey()
			net := vpntest.NewInternet(1)
			net.SetFaults(vpntest.Faults{Latency: time.Millisecond})
			inner := netip.MustParseAddr("10.0.0.9")
			at := netip.MustParseAddrPort("203.0.113.1:9")
			e, err := New(Config{
				PrivateKey: gatewayPrivate, Port: 51820, Bind: net.Bind(netip.MustParseAddr("192.0.2.1")), TUN: vpntest.NewEchoTUN(0),
				Lookup: func(Key) (Device, bool) {
					return Device{Key: public, Addresses: []netip.Prefix{netip.PrefixFrom(inner, 32)}}, true
				},
			})
			if err != nil {
				t.Fatal(err)
			}
			e.SetSendDeadline(time.Now().Add(time.Hour))
			go e.Run(t.Context())
			t.Cleanup(func() { e.Close() })
			c := vpntest.NewClient(t, vpntest.ClientConfig{
				Bind: net.Bind(at.Addr()), Port: at.Port(), PrivateKey: private, PeerKey: gatewayPublic,
				Endpoint: netip.MustParseAddrPort("192.0.2.1:51820"), Addresses: []netip.Addr{inner},
			})
			to := netip.MustParseAddr("10.255.0.1")
			c.Ping(to, time.Second)
			time.Sleep(30 * time.Second)
			e.peer(public).current.Load().sealer.next.Store(next)
			for range 10 {
				if !c.Ping(to, time.Second) {
					t.Errorf("ping lost after %d messages", next)
				}
			}
			time.Sleep(time.Second)
			if s := e.Stats(); s.InitiationsSent != 1 || s.ResponsesReceived != 1 || s.Overflow != 0 {
				t.Errorf("%+v", s)
			}
		})
	}
}

func TestNoDatagramAllocates(t *testing.T) {
	e := idle(t)
	inner := netip.MustParseAddr("10.0.0.9")
	_, far := live(t, e, inner)
	r := &receiver{engine: e, out: make([][]byte, 0, 8)}
	tx := &transmitter{engine: e, out: make([][]byte, 0, 8)}
	packet := vpntest.Packet(inner, netip.MustParseAddr("10.0.0.1"), 17, make([]byte, 1000))
	reply := vpntest.Packet(netip.MustParseAddr("10.0.0.1"), inner, 17, make([]byte, 1000))
	buffers, sizes := makeBuffers(8), make([]int, 8)
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	discardEdges(e)
	if n := testing.AllocsPerRun(1000, func() {
		now := e.now()
		for _, b := range buffers {
			copy(b[headerSize:], packet)
			m, _ := sealPacket(far, b, len(packet), defaultMTU)
			r.datagram(b, len(m), from, now)
		}
		r.flush(now)
		for i, b := range buffers {
			sizes[i] = copy(b[headerSize:], reply)
		}
		tx.sendBatch(buffers, sizes, now)
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
	if s := e.Stats(); s.RxPackets != 8*1001 || s.TxPackets != 8*1001 || s.BadSource+s.BadPacket+s.NoSession != 0 {
		t.Errorf("%+v", s)
	}
}
