package vpn

import (
	"bytes"
	"net/netip"
	"slices"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/noise"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/udp"
	"gatemesh/vpn/vpntest"
)

var trunkEndpoint = &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.2:9")}

// liveTrunk gives e a working trunk to a gateway that serves one address, and returns that gateway's end of the keys.
func liveTrunk(e *Engine, id byte, address string, fallback func([]byte) bool) (to *trunk, far *keypair) {
	e.SetDeviceRoutes(DeviceRoute{[]netip.Prefix{netip.MustParsePrefix(address + "/32")}, PartnerID{id}})
	to = e.trunkTo(PartnerID{id})
	e.setMember(to, Trunk{Key: Key{9, id}, Alive: true, Fallback: fallback})
	p := to.member.Load().peer
	index := 1<<19 + uint32(id)
	kp := newKeypair(p, nil, &noise.Keys{Send: Key{1, id}, Receive: Key{2, id}, Local: index, Remote: 7}, e.now(), true)
	far = newKeypair(nil, nil, &noise.Keys{Send: Key{2, id}, Receive: Key{1, id}, Local: 7, Remote: index}, e.now(), false)
	e.indices.put(kp)
	e.useAtTrunk(p, kp, newEndpoint(trunkEndpoint), e.now())
	return to, far
}

// record makes e send to a recorder.
func record(e *Engine) *recorder {
	out := &recorder{Bind: e.cfg.Bind}
	e.cfg.Bind = out
	return out
}

// contentsFor returns the decrypted contents of the recorded messages that are under the keys of far.
func (r *recorder) contentsFor(far *keypair) (contents [][]byte) {
	for _, m := range r.sent {
		if plain, result := far.opener.open(slices.Clone(m)); result == opened {
			contents = append(contents, plain)
		}
	}
	return contents
}

// packetsIn returns the packets in the contents of messages.
func packetsIn(contents ...[]byte) (packets [][]byte) {
	for _, content := range contents {
		for pkt, rest, ok := cutPacket(content); ok; pkt, rest, ok = cutPacket(rest) {
			packets = append(packets, pkt)
		}
	}
	return packets
}

func sendFromHost(e *Engine, packets ...[]byte) {
	var buffers [][]byte
	var sizes []int
	for _, pkt := range packets {
		buffers = append(buffers, withRoom(pkt))
		sizes = append(sizes, len(pkt))
	}
	(&transmitter{engine: e}).sendBatch(buffers, sizes, e.now())
}

// receiveContent lets r receive a batch of one message, which has the given content without padding.
func receiveContent(r *receiver, far *keypair, from conn.Endpoint, content []byte) {
	m, _ := far.sealer.seal(withRoom(content), len(content))
	r.datagram(slices.Clip(m), len(m), from, r.engine.now())
	r.flush(r.engine.now())
}

func samePackets(a, b [][]byte) bool { return slices.EqualFunc(a, b, bytes.Equal) }

func TestTrunkMessagesKeepOrderAndFitThePath(t *testing.T) {
	e := newStoppedEngine(t)
	out := record(e)
	var viaFallback [][]byte
	to, far := liveTrunk(e, 2, "10.0.0.10", func(pkt []byte) bool {
		viaFallback = append(viaFallback, slices.Clone(pkt))
		return true
	})
	seeded.Check(t, func(t *rapid.T) {
		out.sent = nil
		viaFallback = nil
		to.awaited.Store(0)
		to.member.Load().peer.heard.Store(int64(e.now()))
		mtu := rapid.SampledFrom([]int{defaultMTU, 1300, 1001, 600}).Draw(t, "MTU")
		e.SetLinkMTU(to.id, mtu%defaultMTU)
		size := rapid.OneOf(rapid.IntRange(36, 100), rapid.IntRange(36, defaultMTU))
		var all, fitting, large [][]byte
		for i, n := range rapid.SliceOf(size).Draw(t, "sizes") {
			pkt := numbered("192.0.2.9", "10.0.0.10", i, n)
			all = append(all, pkt)
			if n <= mtu {
				fitting = append(fitting, pkt)
			} else {
				large = append(large, pkt)
			}
		}
		sendFromHost(e, all...)
		contents := out.contentsFor(far)
		if got := packetsIn(contents...); !samePackets(got, fitting) {
			t.Fatalf("the messages hold %d packets, want the %d that fit, in order", len(got), len(fitting))
		}
		if !samePackets(viaFallback, large) {
			t.Fatalf("%d packets took the fallback, want %d", len(viaFallback), len(large))
		}
		for _, content := range contents {
			limit := mtu
			if len(packetsIn(content)) > 1 {
				limit = min(mtu, 1200)
			}
			if len(content) > limit {
				t.Fatalf("a message holds %d bytes, want at most %d", len(content), limit)
			}
		}
	})
}

func TestSmallPacketsShareATrunkMessage(t *testing.T) {
	e := newStoppedEngine(t)
	out := record(e)
	addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	to, first := liveTrunk(e, 2, "10.0.0.10", nil)
	_, second := liveTrunk(e, 3, "10.0.0.11", nil)
	var packets [][]byte
	for i, dst := range slices.Repeat([]string{"10.0.0.10", "10.0.0.9", "10.0.0.11"}, 10) {
		packets = append(packets, numbered("192.0.2.9", dst, i, 100))
	}
	sendFromHost(e, packets...)
	for i, far := range []*keypair{first, second} {
		contents := out.contentsFor(far)
		if len(contents) != 1 {
			t.Errorf("trunk %d: %d messages, want 1", i, len(contents))
		}
		if n := len(packetsIn(contents...)); n != 10 {
			t.Errorf("trunk %d: %d packets, want 10", i, n)
		}
	}
	if sent := to.txBytes.Load(); sent != 1000 {
		t.Errorf("%d bytes are counted, want 1000", sent)
	}
}

func TestSharedMessageFallsBackWithoutCounters(t *testing.T) {
	e := newStoppedEngine(t)
	out := record(e)
	var got [][]byte
	to, far := liveTrunk(e, 2, "10.0.0.10", func(pkt []byte) bool {
		got = append(got, slices.Clone(pkt))
		return true
	})
	sealer := &to.member.Load().peer.current.Load().sealer
	sealer.limit.Store(sealer.next.Load() + 1)
	var packets [][]byte
	for i := range 4 {
		packets = append(packets, numbered("192.0.2.9", "10.0.0.10", i, 500))
	}
	sendFromHost(e, packets...)
	if !samePackets(packetsIn(out.contentsFor(far)...), packets[:2]) {
		t.Error("the last counter was not used for the first two packets")
	}
	if !samePackets(got, packets[2:]) {
		t.Errorf("%d packets took the fallback, want the last two", len(got))
	}
}

// batchRecorder is a recorder that counts its calls of SendBatch.
type batchRecorder struct {
	*recorder
	batches int
}

func (b *batchRecorder) SendBatch(datagrams []udp.Datagram) int {
	b.batches++
	for _, d := range datagrams {
		b.Send([][]byte{d.Message}, d.To)
	}
	return len(datagrams)
}

func TestEachPacketOfATrunkMessageIsChecked(t *testing.T) {
	e := newStoppedEngine(t)
	out := &batchRecorder{recorder: record(e)}
	e.cfg.Bind = out
	e.cfg.ControlAddrs[0] = netip.MustParseAddr("10.0.0.200")
	policy := openPolicy()
	policy.BetweenDevices = false
	e.SetFilter(filter.Compile(policy), false)
	_, anna := addSession(t, e, netip.MustParseAddr("10.0.0.2"))
	_, ben := addSession(t, e, netip.MustParseAddr("10.0.0.3"))
	_, far := liveTrunk(e, 2, "10.0.0.10", nil)

	forAnna := [][]byte{numbered("192.0.2.9", "10.0.0.2", 1, 41), numbered("192.0.2.9", "10.0.0.2", 2, 53)}
	forBen := numbered("192.0.2.9", "10.0.0.3", 3, 47)
	forbidden := numbered("10.0.0.10", "10.0.0.2", 4, 40)
	forged := numbered("10.0.0.200", "10.0.0.2", 5, 40)
	truncated := forBen[:len(forBen)-1]
	content := slices.Concat(forAnna[0], forbidden, forBen, forged, forAnna[1], truncated)
	receiveContent(e.newReceiver(nil), far, trunkEndpoint, content)

	if got := packetsIn(out.contentsFor(anna)...); !samePackets(got, forAnna) {
		t.Errorf("the first device got %x, want %x", got, forAnna)
	}
	if got := packetsIn(out.contentsFor(ben)...); !samePackets(got, [][]byte{forBen}) {
		t.Errorf("the second device got %x, want %x", got, forBen)
	}
	drops := [3]uint64{e.count.denied.Load(), e.count.badSource.Load(), e.count.badPacket.Load()}
	if drops != [3]uint64{1, 1, 1} {
		t.Errorf("denied, forged and malformed packets: %v, want one of each", drops)
	}
	if out.batches != 1 {
		t.Errorf("%d calls of SendBatch, want 1", out.batches)
	}
}

// Only gateways may put several packets into a message.
func TestDeviceCannotShareAMessage(t *testing.T) {
	e := newStoppedEngine(t)
	out := record(e)
	e.SetFilter(nil, false)
	_, device := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	_, far := liveTrunk(e, 2, "10.0.0.10", nil)
	pkt := numbered("10.0.0.9", "10.0.0.10", 1, 40)
	receiveContent(&receiver{engine: e}, device, trunkEndpoint, slices.Concat(pkt, pkt))
	if got := packetsIn(out.contentsFor(far)...); len(got) != 1 {
		t.Errorf("%d packets were forwarded, want 1", len(got))
	}
}

// FuzzTrunkMessage compares a message of several packets with one message for each of these packets.
func FuzzTrunkMessage(f *testing.F) {
	e := newStoppedEngine(f)
	out := record(e)
	e.SetFilter(nil, false)
	_, device := addSession(f, e, netip.MustParseAddr("10.0.0.9"))
	from, _ := liveTrunk(e, 2, "10.0.0.10", nil)
	pkt := numbered("192.0.2.9", "10.0.0.9", 1, 41)
	f.Add(pkt)
	f.Add(slices.Concat(pkt, pkt, make([]byte, 14)))
	f.Add(slices.Concat(pkt, udpPacket("fd00::1", "fd00::9", 1, 7, 3), pkt))
	f.Add(slices.Concat(pkt, pkt[:30]))
	f.Add(slices.Concat(pkt, []byte{0}, pkt))
	r := &receiver{engine: e}
	now := e.now() // the keys do not grow old
	deliver := func(route func(*trunk, []byte, time.Duration), contents ...[]byte) [][]byte {
		out.sent = nil
		for _, content := range contents {
			route(from, withRoom(content)[:headerSize+len(content)+tagSize], now)
		}
		r.out = r.out[:0] // nobody reads the TUN
		r.flush(now)
		return packetsIn(out.contentsFor(device)...)
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		if len(content) > 1<<15 {
			return
		}
		var alone [][]byte
		for rest := content; len(rest) > 0 && rest[0] != 0; {
			pkt, _, _, ok := packet.ParseIP(rest)
			if !ok {
				break
			}
			alone = append(alone, pkt)
			rest = rest[len(pkt):]
		}
		got := deliver(r.fromTrunkMessage, content)
		if want := deliver(r.fromTrunk, alone...); !samePackets(got, want) {
			t.Errorf("the device got %x, want %x", got, want)
		}
	})
}
