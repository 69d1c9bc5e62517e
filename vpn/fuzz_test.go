package vpn

import (
	"bytes"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

// recorder is a bind that records datagrams instead of sending them.
type recorder struct {
	conn.Bind
	sent  [][]byte
	count atomic.Int64 // len(sent), for a test that reads while the gateway runs
}

func (r *recorder) Send(bufs [][]byte, _ conn.Endpoint) error {
	for _, b := range bufs {
		r.sent = append(r.sent, bytes.Clone(b))
		r.count.Add(1)
	}
	return nil
}

// FuzzDatagram sends any datagram to a gateway that has a confirmed session, an awaited response and an enrolled device:
// as it is, with a valid mac1, and under load. The datagram must change nothing, and get no answer except a cookie reply.
func FuzzDatagram(f *testing.F) {
	private, public := vpntest.NewKey()
	d := Device{Key: public}
	e := newStoppedEngine(f, d)
	inner := netip.MustParseAddr("10.0.0.9")
	p, far := addSession(f, e, inner)
	at := p.endpoint.Load()
	out := &recorder{Bind: e.cfg.Bind}
	network := e.tun().(*vpntest.TUN)
	e.cfg.Bind = out
	waiting, err := e.newPeer(Device{Key: p.Key}, e.identities.current())
	if err != nil {
		f.Fatal(err)
	}
	mine, _, err := e.makeInitiation(waiting, at)
	if err != nil {
		f.Fatal(err)
	}
	id, err := noise.NewIdentity(private)
	if err != nil {
		f.Fatal(err)
	}
	to, secret, err := newRemote(id, e.identities.current().Public)
	if err != nil {
		f.Fatal(err)
	}
	initiation, _, err := newInitiation(id, to, &secret, 99, stamp(time.Now()))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(flip(initiation[:], 100)) // the timestamp is forged
	f.Add(flip(initiation[:], 50))  // the static key is forged
	f.Add(initiation[:147])
	response := make([]byte, responseSize)
	le.PutUint32(response, typeResponse)
	le.PutUint32(response[8:], le.Uint32(mine[4:]))
	noise.NewRemote(e.identities.current().Public).PutMAC1(response)
	f.Add(response)
	cookie := make([]byte, cookieSize)
	le.PutUint32(cookie, typeCookie)
	le.PutUint32(cookie[4:], le.Uint32(mine[4:]))
	f.Add(cookie)
	packet := vpntest.EchoRequest(inner, netip.MustParseAddr("10.0.0.1"), 1, 1, nil)
	b := make([]byte, headerSize+len(packet)+2*paddingMultiple+tagSize)
	copy(b[headerSize:], packet)
	m, _ := sealPacket(far, b, len(packet), defaultMTU)
	m[20] ^= 1 // forged
	f.Add(bytes.Clone(m))
	f.Add([]byte{})
	for kind, size := range []int{0, initiationSize, responseSize, cookieSize, keepaliveSize} {
		f.Add(message(uint32(kind), max(size, 4)))
	}
	early := bytes.Clone(m[:headerSize+tagSize]) // a counter beyond the last
	le.PutUint64(early[8:], RejectAfterMessages)
	f.Add(early)

	r := &receiver{engine: e}
	buffer := make([]byte, bufferSize)
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("198.51.100.66:666")}
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, macked := range []bool{false, true} { // the second gets behind mac1, which no fuzzer finds
			size := copy(buffer, b)
			if kind := messageType(buffer[:size]); macked && (kind == typeInitiation || kind == typeResponse) {
				noise.NewRemote(e.identities.current().Public).PutMAC1(buffer[:size])
			}
			r.datagram(buffer, size, from, e.now())
			r.flush(e.now())
			for d := e.takeHandshake(); d != nil; d = e.takeHandshake() {
				e.handleHandshake(d)
			}
		}
		e.handshakes.loadedUntil = e.now() + time.Hour // and again, under load
		size := copy(buffer, b)
		r.datagram(buffer, size, from, e.now())
		if d := e.handshakes.takeNeedCookie(); d != nil {
			if reply := e.identities.current().cookies.Reply(d.message(), d.addr, time.Now()); messageType(reply[:]) != typeCookie || messageType(b) != typeInitiation {
				t.Errorf("%x is challenged with %x", b, reply)
			}
		}
		e.handshakes.loadedUntil = 0
		for change, happened := range map[string]bool{
			"was answered":                len(out.sent) != 0,
			"has reached the TUN":         len(network.Packets()) != 0,
			"has moved the device":        p.endpoint.Load() != at,
			"has added or removed a peer": len(e.allPeers()) != 1,
			"has queued an initiation":    e.initiations.queue != nil,
		} {
			if happened {
				t.Errorf("the datagram %x %s", b, change)
			}
		}
	})
}

// FuzzInner sends any payload in an authentic message. Exactly the IP packets from the device's address reach the TUN.
func FuzzInner(f *testing.F) {
	e := newStoppedEngine(f)
	inner := netip.MustParseAddr("10.0.0.9")
	_, far := addSession(f, e, inner)
	r := &receiver{engine: e}
	network := e.tun().(*vpntest.TUN)
	f.Add(vpntest.EchoRequest(inner, netip.MustParseAddr("10.0.0.1"), 1, 1, nil))
	f.Add(vpntest.EchoRequest(netip.MustParseAddr("10.0.0.8"), netip.MustParseAddr("10.0.0.1"), 1, 1, nil))
	f.Add(vpntest.EchoRequest(netip.MustParseAddr("fd00::9"), netip.MustParseAddr("fd00::1"), 1, 1, nil))
	f.Add([]byte{0x45})
	f.Add([]byte{})
	buffer := make([]byte, bufferSize)
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	now := e.now() // the keys do not grow old
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) > 1<<15 {
			return
		}
		copy(buffer[headerSize:], b)
		m, ok := sealPacket(far, buffer, len(b), defaultMTU)
		if !ok {
			t.Fatal("not sealed")
		}
		r.datagram(buffer, len(m), from, now)
		r.flush(now)
		select {
		case pkt := <-network.Packets():
			got, src, _, ok := packet.ParseIP(pkt)
			if !ok || !bytes.Equal(got, pkt) {
				t.Errorf("%x has reached the TUN, and is not exactly one IP packet", pkt)
			}
			if src != inner {
				t.Errorf("a packet from %v has reached the TUN, want only packets from %v", src, inner)
			}
		default:
			if _, src, _, ok := packet.ParseIP(b); ok && src == inner {
				t.Errorf("%x did not come through", b)
			}
		}
	})
}

// FuzzTUN feeds the gateway with anything from the TUN.
func FuzzTUN(f *testing.F) {
	e := newStoppedEngine(f)
	inner := netip.MustParseAddr("10.0.0.9")
	_, far := addSession(f, e, inner)
	out := &recorder{Bind: e.cfg.Bind}
	e.cfg.Bind = out
	t := &transmitter{engine: e}
	f.Add(vpntest.EchoRequest(netip.MustParseAddr("10.0.0.1"), inner, 1, 1, nil))
	f.Add(vpntest.EchoRequest(netip.MustParseAddr("fd00::1"), netip.MustParseAddr("fd00::9"), 1, 1, nil))
	f.Add([]byte{0x60})
	f.Add([]byte{})
	buffers := makeBuffers(2)
	now := e.now() // the keys do not grow old
	f.Fuzz(func(tt *testing.T, b []byte) {
		if len(b) > 1<<15 {
			return
		}
		out.sent = nil
		sizes := []int{copy(buffers[0][headerSize:], b), copy(buffers[1][headerSize:], b)}
		t.sendBatch(buffers, sizes, now)
		pkt, _, dst, ok := packet.ParseIP(b)
		if want := ok && dst == inner; want != (len(out.sent) == 2) {
			tt.Fatalf("%d messages for %x", len(out.sent), b)
		}
		for _, m := range out.sent {
			plain, result := far.opener.open(m)
			if result != opened || !bytes.HasPrefix(plain, pkt) {
				tt.Errorf("the device opens %x with the result %v, want the packet %x", plain, result, pkt)
			}
			if len(plain)%paddingMultiple != 0 && len(plain) != defaultMTU && len(pkt) <= defaultMTU {
				tt.Errorf("%d bytes are padded to %d, want a multiple of 16 or the MTU", len(pkt), len(plain))
			}
		}
	})
}
