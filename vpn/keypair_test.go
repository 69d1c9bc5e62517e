package vpn

import (
	"bytes"
	"crypto/cipher"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"testing"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

// twoEnds is one session as both sides hold it.
func twoEnds(tb testing.TB) (device, gateway *keypair) {
	tb.Helper()
	a, _ := vpntest.NewKey()
	b, _ := vpntest.NewKey()
	device = newKeypair(nil, nil, &noise.Keys{Send: a, Receive: b, Local: 1, Remote: 2}, 0, true)
	gateway = newKeypair(nil, nil, &noise.Keys{Send: b, Receive: a, Local: 2, Remote: 1}, 0, false)
	return device, gateway
}

// sealed is a transport message with that payload.
func sealed(tb testing.TB, kp *keypair, payload string) []byte {
	tb.Helper()
	b := make([]byte, headerSize+len(payload)+tagSize)
	copy(b[headerSize:], payload)
	m, ok := kp.sealer.seal(b, len(payload))
	if !ok {
		tb.Fatal("not sealed")
	}
	return m
}

// wantOpen checks the result of opening m with kp. It does not modify m.
func wantOpen(tb testing.TB, what string, kp *keypair, m []byte, want openResult) {
	tb.Helper()
	if _, got := kp.opener.open(slices.Clone(m)); got != want {
		tb.Errorf("open(%s) has the result %v, want %v", what, got, want)
	}
}

func TestSealAndOpen(t *testing.T) {
	d, g := twoEnds(t)
	for counter := range uint64(3) {
		m := sealed(t, d, "packet")
		if want := le.AppendUint64([]byte{typeTransport, 0, 0, 0, 2, 0, 0, 0}, counter); !bytes.HasPrefix(m, want) {
			t.Errorf("the header is %x, want %x", m[:headerSize], want)
		}
		if plain, result := g.opener.open(slices.Clone(m)); result != opened || string(plain) != "packet" {
			t.Errorf(`open = %q, %v; want "packet"`, plain, result)
		}
		wantOpen(t, "the same message again", g, m, replayed)
		wantOpen(t, "a changed message", g, flip(m, headerSize), forged)
	}
}

func TestForgedCountersDoNotMoveTheWindow(t *testing.T) {
	d, g := twoEnds(t)
	first := sealed(t, d, "first")
	bad := sealed(t, d, "second")
	le.PutUint64(bad[8:], RejectAfterMessages-1)
	wantOpen(t, "a message with a forged counter", g, bad, forged)
	wantOpen(t, "an earlier message", g, first, opened)
}

func TestLimitsOfACounter(t *testing.T) {
	d, g := twoEnds(t)
	if d.stale(RekeyAfterTime) || !d.stale(RekeyAfterTime+1) {
		t.Error("the initiator's keys do not become stale right after RekeyAfterTime")
	}
	if g.stale(RejectAfterTime) {
		t.Error("the responder's keys become stale by their age")
	}
	if !d.usable(RejectAfterTime-1) || d.usable(RejectAfterTime) {
		t.Error("the keys do not become unusable exactly at RejectAfterTime")
	}
	if (*keypair)(nil).usable(0) {
		t.Error("a nil keypair is usable")
	}

	// A fresh key's counters are 2^60, of which the gateway that made the key sends 2^55 itself: it asks for new keys
	// before their end.
	last := uint64(RekeyAfterMessages/32 - 1)
	g.sealer.next.Store(last + 1 - counterMargin)
	if g.stale(0) {
		t.Error("stale too early")
	}
	sealed(t, g, "")
	if !g.stale(0) || !g.usable(0) {
		t.Error("not stale near the end of its counters")
	}
	g.sealer.next.Store(last)
	m := sealed(t, g, "last")
	wantOpen(t, "the message with the last counter", d, m, opened)
	if g.usable(0) {
		t.Error("usable after the last counter")
	}
	for range 3 {
		if _, ok := g.sealer.seal(make([]byte, 64), 16); ok {
			t.Fatal("sealed beyond the last counter")
		}
	}

	// A peer may send beyond 2^60, but not beyond RejectAfterMessages.
	aead := noise.NewAEAD(&g.sealer.key)
	for counter, want := range map[uint64]openResult{RejectAfterMessages - 1: opened, RejectAfterMessages: replayed} {
		m := make([]byte, headerSize, keepaliveSize)
		le.PutUint32(m, typeTransport)
		le.PutUint64(m[8:], counter)
		nonce := append(make([]byte, 4), m[8:16]...)
		wantOpen(t, fmt.Sprintf("counter %#x", counter), d, aead.Seal(m, nonce, nil, nil), want)
	}
}

func TestNoCounterIsUsedTwice(t *testing.T) {
	d, g := twoEnds(t)
	const writers, each = 8, 500
	messages := make([][][]byte, writers)
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for range each {
				messages[w] = append(messages[w], sealed(t, d, "x"))
			}
		})
	}
	wg.Wait()
	all := slices.Concat(messages...)
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	for _, m := range all {
		if _, result := g.opener.open(m); result != opened {
			t.Fatalf("open(counter %d) has the result %v, want opened", le.Uint64(m[8:]), result)
		}
	}
	if n := d.sealer.next.Load(); n != writers*each {
		t.Errorf("the next counter is %d, want %d", n, writers*each)
	}
}

// aeadKey returns the key inside x/crypto's cipher, or nil if the cipher has another layout.
func aeadKey(aead cipher.AEAD) *Key {
	v := reflect.ValueOf(aead)
	if v.Kind() != reflect.Pointer || v.Elem().Kind() != reflect.Struct || v.Elem().NumField() == 0 {
		return nil
	}
	field := v.Elem().Field(0)
	if field.Type() != reflect.TypeFor[[len(Key{})]byte]() {
		return nil
	}
	return (*Key)(field.Addr().UnsafePointer())
}

func TestEraseOverwritesKeys(t *testing.T) {
	d, g := twoEnds(t)
	m := sealed(t, g, "late")
	send, receive := aeadKey(d.sealer.aead), aeadKey(d.opener.aead)
	if send == nil || receive == nil {
		t.Fatal("the cipher of x/crypto is laid out otherwise: keys are not overwritten any more")
	}
	if *send == (Key{}) || *send != d.sealer.key {
		t.Fatal("aeadKey does not return the sending key")
	}
	if *receive == (Key{}) || *receive != d.opener.key {
		t.Fatal("aeadKey does not return the receiving key")
	}
	d.erase()
	d.erase()
	if *send != (Key{}) || *receive != (Key{}) {
		t.Error("erase leaves a key inside a cipher")
	}
	if d.sealer.key != (Key{}) || d.opener.key != (Key{}) {
		t.Error("erase leaves a key in the keypair")
	}
	if _, ok := d.sealer.seal(make([]byte, 64), 16); ok {
		t.Error("sealed under an erased key")
	}
	wantOpen(t, "a message under an erased key", d, m, erased)
}

// opaqueAEAD is a cipher in which aeadKey finds no key.
type opaqueAEAD struct{ cipher.AEAD }

func TestKeysAreExportedWhateverTheCiphersLayout(t *testing.T) {
	d, g := twoEnds(t)
	g.sealer.aead, g.opener.aead = &opaqueAEAD{g.sealer.aead}, &opaqueAEAD{g.opener.aead}
	send, _, sendOK := g.sealer.exportKey(false)
	receive, receiveOK := g.opener.exportKey()
	if !sendOK || !receiveOK {
		t.Fatal("not exported")
	}
	successor := newKeypair(nil, nil, &noise.Keys{Send: send, Receive: receive}, 0, false)
	wantOpen(t, "a message from the successor", d, sealed(t, successor, "down"), opened)
	wantOpen(t, "a message to the successor", successor, sealed(t, d, "up"), opened)

	g.erase()
	_, _, sendOK = g.sealer.exportKey(false)
	_, receiveOK = g.opener.exportKey()
	if sendOK || receiveOK {
		t.Error("exportKey succeeds after erase")
	}
	if g.sealer.key != (Key{}) || g.opener.key != (Key{}) {
		t.Error("erase leaves a key in the keypair")
	}
}

func TestEraseWhileSealing(t *testing.T) {
	d, g := twoEnds(t)
	key := g.opener.key
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			b := make([]byte, 256)
			for range 2000 {
				m, ok := d.sealer.seal(b, 64)
				if !ok {
					return
				}
				nonce := append(make([]byte, 4), m[8:16]...)
				if _, err := noise.NewAEAD(&key).Open(nil, nonce, m[headerSize:], nil); err != nil {
					t.Error("sealed under another key")
				}
			}
		})
	}
	wg.Go(d.erase)
	wg.Wait()
}

func TestPadding(t *testing.T) {
	const mtu = 1420
	for size, want := range map[int]int{
		0: 0, 1: 16, 16: 16, 17: 32, 1408: 1408, // to a multiple of 16
		1409: mtu, mtu: mtu, // at most to the MTU
		1421: 1421, 2840: 2840, // not at all beyond the MTU
	} {
		if got := padded(size, mtu); got != want {
			t.Errorf("padded(%d, %d) = %d, want %d", size, mtu, got, want)
		}
	}
}

func TestMessageTypes(t *testing.T) {
	message := func(kind uint32, n int) []byte {
		b := make([]byte, n)
		if n >= 4 {
			le.PutUint32(b, kind)
		}
		return b
	}
	for _, c := range []struct {
		kind uint32
		size int
		want uint32
	}{
		{1, 148, 1},
		{1, 147, 0},
		{1, 149, 0},
		{2, 92, 2},
		{2, 148, 0},
		{3, 64, 3},
		{3, 63, 0},
		{4, 32, 4},
		{4, 31, 0},
		{4, 1500, 4},
		{5, 148, 0},
		{0, 148, 0},
		{0x101, 148, 0}, // reserved bytes are zero
		{0x1000004, 64, 0},
		{0, 0, 0},
		{1, 4, 0},
	} {
		if got := messageType(message(c.kind, c.size)); got != c.want {
			t.Errorf("messageType(type %#x, %d bytes) = %d, want %d", c.kind, c.size, got, c.want)
		}
	}
}

func TestPacketPathDoesNotAllocate(t *testing.T) {
	d, g := twoEnds(t)
	b := make([]byte, headerSize+1440+tagSize)
	if n := testing.AllocsPerRun(1000, func() {
		m, _ := d.sealer.seal(b, 1440)
		if _, v := g.opener.open(m); v != opened {
			t.Fatalf("open has the result %v, want opened", v)
		}
	}); n != 0 {
		t.Errorf("seal and open make %v allocations, want 0", n)
	}
}

func TestIPPackets(t *testing.T) {
	decode := func(s string) []byte {
		b, err := hex.DecodeString(s)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	v4 := decode("45000015000000004011000001020304050607080a")
	v6 := decode("6000000000013b40" + "fd000000000000000000000000000001" + "fd000000000000000000000000000002" + "0a")
	v6[4], v6[5] = 0, 1
	for name, b := range map[string][]byte{"IPv4": v4, "IPv6": v6} {
		pkt, src, dst, ok := packet.ParseIP(append(slices.Clone(b), 0, 0, 0))
		if !ok || !bytes.Equal(pkt, b) {
			t.Errorf("%s: ParseIP with trailing bytes = %x, %v; want %x", name, pkt, ok, b)
		}
		if got := src.String() + " " + dst.String(); got != "1.2.3.4 5.6.7.8" && got != "fd00::1 fd00::2" {
			t.Errorf("%s: ParseIP finds the addresses %s, want those of the packet", name, got)
		}
		for n := range b {
			if _, _, _, ok := packet.ParseIP(b[:n]); ok {
				t.Errorf("%s: ParseIP accepts the first %d bytes", name, n)
			}
		}
	}
	long := slices.Clone(v6)
	long[4], long[5] = 0xff, 0xff // 65535 + 40 does not fit into 16 bits
	short := slices.Clone(v4)
	short[3] = 19
	mapped := slices.Clone(v6)
	copy(mapped[8:], decode("00000000000000000000ffff01020304"))
	for name, b := range map[string][]byte{"length": long, "header": short, "IPv4-mapped": mapped, "version": decode("55000015000000004011000001020304050607080a")} {
		if _, _, _, ok := packet.ParseIP(b); ok {
			t.Errorf("ParseIP accepts a packet with a wrong %s", name)
		}
	}
}

func FuzzIPPacket(f *testing.F) {
	f.Add([]byte("\x45\x00\x00\x15\x00\x00\x00\x00\x40\x11\x00\x00\x01\x02\x03\x04\x05\x06\x07\x08\x0a"))
	f.Add(append([]byte{0x60, 0, 0, 0, 0xff, 0xff}, make([]byte, 40)...))
	f.Fuzz(func(t *testing.T, b []byte) {
		pkt, src, dst, ok := packet.ParseIP(b)
		if !ok {
			return
		}
		if len(pkt) < 20 || len(pkt) > len(b) {
			t.Errorf("ParseIP(%x) returns %d bytes, want a header and a part of the input", b, len(pkt))
		}
		if !src.IsValid() || src.Is4() != dst.Is4() {
			t.Errorf("ParseIP(%x) finds %v and %v, want two addresses of one version", b, src, dst)
		}
	})
}

func FuzzTransport(f *testing.F) {
	d, g := twoEnds(f)
	f.Add(sealed(f, d, "packet"))
	f.Add(make([]byte, keepaliveSize))
	genuine := sealed(f, d, "")
	f.Fuzz(func(t *testing.T, b []byte) {
		if messageType(b) != typeTransport || bytes.Equal(b, genuine) {
			return
		}
		if plain, v := g.opener.open(b); v == opened && string(plain) != "packet" {
			t.Errorf("the forged message %x opens", b)
		}
	})
}

func BenchmarkSeal(b *testing.B) {
	d, _ := twoEnds(b)
	buf := make([]byte, headerSize+1440+tagSize)
	b.SetBytes(1420)
	b.ReportAllocs()
	for b.Loop() {
		sealPacket(d, buf, 1420, 1440)
	}
}

func BenchmarkOpen(b *testing.B) {
	d, g := twoEnds(b)
	buf := make([]byte, headerSize+1440+tagSize)
	m, _ := sealPacket(d, buf, 1420, 1440)
	original := slices.Clone(m)
	b.SetBytes(1420)
	b.ReportAllocs()
	for b.Loop() {
		copy(m, original)
		g.opener.window = window{}
		if _, v := g.opener.open(m); v != opened {
			b.Fatalf("open has the result %v, want opened", v)
		}
	}
}
