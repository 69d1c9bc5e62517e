package vpn

import (
	"encoding/hex"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/device"
)

// initiations come from several devices in turn, without end.
type initiations struct {
	b    *testing.B
	far  []*noise.Identity
	to   []*noise.Remote
	keys []noise.Secret // shared with the gateway
	made [][initiationSize]byte
	ts   Timestamp
}

func newInitiations(b *testing.B, gateway Key) *initiations {
	k := &initiations{b: b, made: make([][initiationSize]byte, 256), ts: stamp(time.Now())}
	for range k.made {
		private, _ := vpntest.NewKey()
		id, err := noise.NewIdentity(private)
		if err != nil {
			b.Fatal(err)
		}
		r, secret, err := newRemote(id, gateway)
		if err != nil {
			b.Fatal(err)
		}
		k.far = append(k.far, id)
		k.to = append(k.to, r)
		k.keys = append(k.keys, secret)
	}
	return k
}

// next is the initiation of iteration i. Making it is not measured.
func (k *initiations) next(i int) []byte {
	i %= len(k.made)
	if i > 0 {
		return k.made[i][:]
	}
	k.b.StopTimer()
	defer k.b.StartTimer()
	time.Sleep(initiationInterval)
	k.ts, _ = successor(k.ts)
	for j, id := range k.far {
		m, out, err := newInitiation(id, k.to[j], &k.keys[j], uint32(j), k.ts)
		if err != nil {
			k.b.Fatal(err)
		}
		out.Erase()
		k.to[j].PutMAC1(m[:])
		k.made[j] = m
	}
	return k.made[0][:]
}

// BenchmarkAnswer is what an initiation costs its responder, from mac1 to the sent response: first while nothing is kept
// of the device, then as a rekey, then in the stock device, which keeps everything of every device.
func BenchmarkAnswer(b *testing.B) {
	gateway := func(b *testing.B) (*Engine, *initiations) {
		e := newStoppedEngine(b)
		e.cfg.Bind = discardBind{e.cfg.Bind}
		k := newInitiations(b, e.identities.current().Public)
		e.cfg.Lookup = func(k Key) (Device, bool) { return Device{Key: k}, true }
		return e, k
	}
	respond := func(b *testing.B, e *Engine, m []byte) {
		e.enqueue(m, &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")})
		e.handleHandshake(e.takeHandshake())
	}
	b.Run("first", func(b *testing.B) {
		e, k := gateway(b)
		b.ReportAllocs()
		n := uint64(0)
		for ; b.Loop(); n++ {
			m := k.next(int(n))
			if n%uint64(len(k.made)) == 0 {
				b.StopTimer()
				for _, p := range e.allPeers() {
					e.endSession(p, true)
				}
				e.events.take()
				b.StartTimer()
			}
			respond(b, e, m)
		}
		if s := e.Stats(); s.ResponsesSent != n {
			b.Errorf("%d responses to %d initiations: %+v", s.ResponsesSent, n, s)
		}
	})
	b.Run("rekey", func(b *testing.B) {
		e, k := gateway(b)
		b.ReportAllocs()
		n := uint64(0)
		for ; b.Loop(); n++ {
			respond(b, e, k.next(int(n)))
			e.events.take()
		}
		if s := e.Stats(); s.ResponsesSent != n {
			b.Errorf("%d responses to %d initiations: %+v", s.ResponsesSent, n, s)
		}
	})
	b.Run("stock", func(b *testing.B) {
		private, public := vpntest.NewKey()
		d := device.NewDevice(vpntest.NewTUN(0), vpntest.NewInternet(1).Bind(netip.MustParseAddr("192.0.2.1")), device.NewLogger(device.LogLevelSilent, ""))
		b.Cleanup(d.Close)
		k := newInitiations(b, public)
		text := fmt.Sprintf("private_key=%x\n", private)
		for _, id := range k.far {
			text += "public_key=" + hex.EncodeToString(id.Public[:]) + "\n"
		}
		if err := d.IpcSet(text); err != nil {
			b.Fatal(err)
		}
		var checker device.CookieChecker
		checker.Init(public)
		b.ReportAllocs()
		for i := 0; b.Loop(); i++ {
			m := k.next(i)
			if !checker.CheckMAC1(m) {
				b.Fatal("mac1 is wrong")
			}
			message := device.MessageInitiation{Type: typeInitiation, Sender: le.Uint32(m[4:])}
			copy(message.Ephemeral[:], m[8:])
			copy(message.Static[:], m[40:])
			copy(message.Timestamp[:], m[88:])
			p := d.ConsumeMessageInitiation(&message)
			if p == nil {
				b.Fatal("the stock device refuses")
			}
			if _, err := d.CreateMessageResponse(p); err != nil {
				b.Fatal(err)
			}
			if err := p.BeginSymmetricSession(); err != nil {
				b.Fatal(err)
			}
		}
	})
}

// BenchmarkRefuse is what messages cost that get no answer, or no more than a cookie. What is not queued costs it in the
// goroutine that moves packets.
func BenchmarkRefuse(b *testing.B) {
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	_, name := vpntest.NewKey()
	gateway := func(b *testing.B, named ...Key) (*Engine, *vpntest.Forger) {
		e := newStoppedEngine(b)
		e.cfg.Bind = discardBind{e.cfg.Bind}
		e.cfg.Lookup = func(k Key) (Device, bool) { return Device{Key: k}, k == name }
		b.ReportAllocs()
		return e, vpntest.NewForger(e.identities.current().Public, named)
	}
	loaded := func(e *Engine) {
		e.handshakes.loadedUntil = e.now() + time.Hour
	}
	b.Run("mac1", func(b *testing.B) {
		e, f := gateway(b)
		m := f.Next([16]byte{})
		m[120] ^= 1
		for b.Loop() {
			e.enqueue(m, from)
		}
	})
	b.Run("mac2", func(b *testing.B) { // wrong, and no place for a cookie reply
		e, f := gateway(b)
		loaded(e)
		m := f.Next([16]byte{1})
		for b.Loop() {
			e.enqueue(m, from)
		}
	})
	b.Run("unmatched response", func(b *testing.B) {
		e, _ := gateway(b)
		m := make([]byte, responseSize)
		le.PutUint32(m, typeResponse)
		for b.Loop() {
			e.enqueue(m, from)
		}
	})
	b.Run("queue", func(b *testing.B) { // accepted for a worker, among many sources
		e, f := gateway(b)
		m := f.Next([16]byte{})
		for i := 0; b.Loop(); i++ {
			e.enqueue(m, &vpntest.Endpoint{AddrPort: netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, byte(i >> 8 & 7), byte(i)}), 9)})
		}
	})
	b.Run("unknown key", func(b *testing.B) {
		e, f := gateway(b)
		for b.Loop() {
			e.enqueue(f.Next([16]byte{}), from)
			e.handleHandshake(e.takeHandshake())
		}
	})
	b.Run("known key", func(b *testing.B) {
		e, f := gateway(b, name)
		for b.Loop() {
			e.enqueue(f.Next([16]byte{}), from)
			e.handleHandshake(e.takeHandshake())
		}
		if e.Stats().BadHandshake == 0 {
			b.Error("Stats.BadHandshake = 0, want the forged initiations counted")
		}
	})
}

// BenchmarkCookieReply is one cookie reply from the refused initiation to the sent reply, without the system call.
func BenchmarkCookieReply(b *testing.B) {
	e := newStoppedEngine(b)
	e.cfg.Bind = discardBind{e.cfg.Bind}
	e.handshakes.loadedUntil = e.now() + time.Hour
	m := vpntest.NewForger(e.identities.current().Public, nil).Next([16]byte{})
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	b.ReportAllocs()
	for b.Loop() {
		e.enqueue(m, from)
		e.sendCookie(e.handshakes.takeNeedCookie())
	}
}
