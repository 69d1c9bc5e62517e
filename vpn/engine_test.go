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

// newStoppedEngine returns an engine that knows the given devices and does not run: the test calls its functions.
func newStoppedEngine(tb testing.TB, devices ...Device) *Engine {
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

// addSession gives e a confirmed session with a device at that inner address and returns the device's end of it.
func addSession(tb testing.TB, e *Engine, inner netip.Addr) (p *peer, far *keypair) {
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

func indicesInUse(e *Engine) int { return int(e.indices.made<<entryBits) - len(e.indices.free) }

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
		if err != nil {
			t.Fatal(err)
		}
		if index == 0 || used[index] != nil {
			t.Fatalf("reserve = %08x, want an index that is neither 0 nor in use", index)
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
		t.Errorf("after a release, reserve = %08x, %v; want the released slot", index, err)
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
				t.Fatalf("pop(%d) = %p, %d; the earliest time is %d, want its peer if that is due, or else that time", now, p, next, first)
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
			t.Errorf("lookup(%s) = %p, want %p", addr, got, want)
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

	// q takes a prefix from p, and keeps it when p is removed.
	a.insert(q, prefixes("10.0.0.0/8"))
	a.remove(p, prefixes("10.0.0.0/8", "fd00::/64"))
	check("10.0.0.1", q)
	check("fd00::2", nil)
	got := canonical([]netip.Prefix{netip.MustParsePrefix("10.1.2.3/8"), {}, netip.MustParsePrefix("::ffff:10.9.0.0/112")})
	if want := prefixes("10.0.0.0/8", "10.9.0.0/16"); !slices.Equal(got, want) {
		t.Errorf("canonical = %v, want %v", got, want)
	}
}

func TestRequestsAreBounded(t *testing.T) {
	r := newInitiationQueue()
	endpoints := []*endpoint{{}, {}}
	for _, e := range endpoints {
		if !r.put(initiationRequest{key: Key{1}, target: e}) {
			t.Fatal("put refuses a request in an empty queue")
		}
	}
	q, ok := r.take()
	if want := (initiationRequest{key: Key{1}, target: endpoints[1]}); !ok || q.key != want.key {
		t.Errorf("take = %+v, %v; want the device's request", q, ok)
	} else if q.target != want.target {
		t.Error("the request has the first address, want the later one")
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
	if r.calls.Len() != maxRequests {
		t.Errorf("the queue keeps %d addresses, want %d", r.calls.Len(), maxRequests)
	}
}

func TestEndedSessionLeavesNoSecrets(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	kp := p.current.Load()
	send, receive := aeadKey(kp.sealer.aead), aeadKey(kp.opener.aead)
	e.staged.Add(1)
	p.staged = [][]byte{make([]byte, 32)}
	erased := func() map[string]bool {
		return map[string]bool{"static secret": p.secret.IsZero(), "sending key": *send == Key{}, "receiving key": *receive == Key{}}
	}
	for name, isErased := range erased() {
		if isErased {
			t.Fatalf("the %s is zero before Drop", name)
		}
	}

	e.Drop(p.Key)
	for name, isErased := range erased() {
		if !isErased {
			t.Errorf("Drop leaves the %s", name)
		}
	}
	for name, left := range map[string]bool{
		"preshared key":           p.psk != Key{},
		"receiver index":          e.indices.get(kp.local) != nil,
		"peer":                    e.peer(p.Key) != nil,
		"allowed IP":              e.allowed.lookup(netip.MustParseAddr("10.0.0.9")) != nil,
		"timer":                   len(e.schedule.heap) != 0,
		"count of staged packets": e.staged.Load() != 0,
		"count of sessions":       e.confirmed.Load() != 0,
	} {
		if left {
			t.Errorf("Drop leaves the %s", name)
		}
	}
}

func TestExpiredKeysAreErased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
		kp := p.current.Load()
		send := aeadKey(kp.sealer.aead)
		time.Sleep(RejectAfterTime - time.Nanosecond)
		e.fireTimers(p, e.now())
		if *send == (Key{}) || p.current.Load() != kp {
			t.Error("the keys are erased before RejectAfterTime")
		}
		time.Sleep(time.Nanosecond)
		e.fireTimers(p, e.now())
		if *send != (Key{}) {
			t.Error("the expired key is not overwritten")
		}
		if p.current.Load() != nil || e.indices.get(kp.local) != nil {
			t.Error("the expired keypair is still found")
		}
	})
}

func TestCloseErasesKeys(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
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
		t.Errorf("Run after Close = %v, want ErrClosed", err)
	}
}

func TestStagingIsBounded(t *testing.T) {
	e := newStoppedEngine(t)
	packet := vpntest.Packet(netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.9"), 17, make([]byte, 100))
	var peers []*peer
	for i := range stagedTotal/stagedPerPeer + 10 {
		p, _ := addSession(t, e, netip.MustParseAddr(fmt.Sprintf("10.0.%d.%d", i>>8, i&255)))
		p.current.Store(nil)
		for range stagedPerPeer + 3 {
			e.stage(p, packet, e.now())
		}
		if len(p.staged) > stagedPerPeer {
			t.Fatalf("%d packets wait for one device, want at most %d", len(p.staged), stagedPerPeer)
		}
		peers = append(peers, p)
	}
	if n := e.staged.Load(); n != stagedTotal {
		t.Errorf("%d packets wait in all, want %d", n, stagedTotal)
	}
	for _, p := range peers {
		e.endSession(p, true)
	}
	if n := e.staged.Load(); n != 0 {
		t.Errorf("%d packets wait for nobody", n)
	}
}

// A device under load, here wireguard-go's checker, sends a cookie reply. The gateway uses the cookie until it expires.
func TestCookie(t *testing.T) {
	_, public := vpntest.NewKey()
	e := newStoppedEngine(t, Device{Key: public})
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
		t.Fatal("the first initiation must have a valid mac1 and no valid mac2")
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
	e.WantCounters(t, "after a forged reply and one for another index", Counters{"BadHandshake": 2, "CookiesReceived": 0})

	e.handleCookie(b)
	if m, _, err = e.makeInitiation(p, to); err != nil {
		t.Fatal(err)
	}
	if !checker.CheckMAC1(m[:]) || !checker.CheckMAC2(m[:], source) {
		t.Error("after the cookie reply, the initiation lacks a valid mac1 or mac2")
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
	e := newStoppedEngine(t, Device{Key: public})
	date := time.Now().Add(time.Hour)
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
		e := newStoppedEngine(t, Device{Key: public})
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
		e.WantCounters(t, "after five initiations at once", Counters{"TooFrequent": 4, "ResponsesSent": 1})
		for range 5 {
			time.Sleep(initiationInterval + 1)
			initiation()
		}
		e.WantCounters(t, "after five more, spaced", Counters{"TooFrequent": 4, "ResponsesSent": 6})

		// Unconfirmed handshakes replace each other.
		if n := indicesInUse(e); n != 1 {
			t.Errorf("%d indices are in use, want 1", n)
		}
		e.WantPeers(t, "after six responses", 1)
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
			time.Sleep(30 * time.Second) // longer than RekeyTimeout, and shorter than RekeyAfterTime
			e.peer(public).current.Load().sealer.next.Store(next)
			for range 10 {
				if !c.Ping(to, time.Second) {
					t.Errorf("ping lost after %d messages", next)
				}
			}
			time.Sleep(time.Second)
			e.WantCounters(t, fmt.Sprintf("from counter %d", next), Counters{"InitiationsSent": 1, "ResponsesReceived": 1, "Overflow": 0})
		})
	}
}

func TestNoDatagramAllocates(t *testing.T) {
	e := newStoppedEngine(t)
	inner := netip.MustParseAddr("10.0.0.9")
	_, far := addSession(t, e, inner)
	r := &receiver{engine: e, out: make([][]byte, 0, 8)}
	tx := &transmitter{engine: e, out: make([][]byte, 0, 8)}
	packet := vpntest.Packet(inner, netip.MustParseAddr("10.0.0.1"), 17, make([]byte, 1000))
	reply := vpntest.Packet(netip.MustParseAddr("10.0.0.1"), inner, 17, make([]byte, 1000))
	buffers := makeBuffers(8)
	sizes := make([]int, 8)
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
		t.Errorf("a batch in each direction makes %v allocations, want 0", n)
	}
	const packets = 8 * 1001 // AllocsPerRun makes one run more
	e.WantCounters(t, "afterwards", Counters{"RxPackets": packets, "TxPackets": packets, "BadSource": 0, "BadPacket": 0, "NoSession": 0})
}
