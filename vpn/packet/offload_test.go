package packet

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/packet/packettest"
)

// testOffset is where packets begin in their buffers.
const testOffset = 16

// merged returns the super-packets, each with its vnet header, that a Coalescer makes of packets.
func merged(packets [][]byte) (supers [][]byte) {
	c := Coalescer{UDP: true}
	for _, p := range packets {
		c.Add(p[testOffset:])
	}
	for _, s := range c.Supers() {
		var header [VnetSize]byte
		s.Finish(&header)
		supers = append(supers, append(header[:], slices.Concat(s.Pieces()...)...))
	}
	return supers
}

// drawShapes draws packets of a few flows that mostly, but not always, follow each other as those of a stream do.
func drawShapes(t *rapid.T) (all []packettest.Shape) {
	var flows []packettest.Shape
	for i := range rapid.IntRange(1, 3).Draw(t, "flows") {
		flows = append(flows, packettest.Shape{
			IPv6:     rapid.Bool().Draw(t, "IPv6"),
			Protocol: rapid.SampledFrom([]byte{ProtocolTCP, ProtocolUDP}).Draw(t, "protocol"),
			Flow:     byte(i),
			TTL:      64,
			Fragment: 0x4000, // don't fragment
			Flags:    tcpACK,
			Window:   500,
			Payload:  rapid.IntRange(1, 900).Draw(t, "payload"),
			Seq:      rapid.SampledFrom([]uint32{1, 1<<32 - 1000}).Draw(t, "seq"),
			ID:       rapid.SampledFrom([]uint16{7, 1<<16 - 2}).Draw(t, "id"),
		})
	}
	ids := rapid.SampledFrom([]uint16{1, 1, 0, 2}).Draw(t, "id step")
	changes := []func(*packettest.Shape){
		func(s *packettest.Shape) { s.Flags ^= 1 << rapid.IntRange(0, 7).Draw(t, "flag") },
		func(s *packettest.Shape) { s.Flags |= tcpPSH },
		func(s *packettest.Shape) { s.Ack++ },
		func(s *packettest.Shape) { s.Seq++ },
		func(s *packettest.Shape) { s.Window++ },
		func(s *packettest.Shape) { s.Urgent++ },
		func(s *packettest.Shape) { s.TOS ^= 2 },
		func(s *packettest.Shape) { s.TTL-- },
		func(s *packettest.Shape) { s.ID += 3 },
		func(s *packettest.Shape) {
			s.Fragment = rapid.SampledFrom([]uint16{0, 0x2000, 0x8000, 0xc000, 5}).Draw(t, "fragment")
		},
		func(s *packettest.Shape) { s.Options ^= 1 },
		func(s *packettest.Shape) { s.TCPOptions ^= 5 },
		func(s *packettest.Shape) { s.Payload = rapid.IntRange(0, 1000).Draw(t, "other payload") },
		func(s *packettest.Shape) { s.NoChecksum = true },
		func(s *packettest.Shape) { s.WrongIP = true },
		func(s *packettest.Shape) { s.FlowLabel++ },
		func(s *packettest.Shape) { s.AddressOffset++ },
		func(s *packettest.Shape) { s.Protocol ^= ProtocolTCP ^ ProtocolUDP },
	}
	for range rapid.IntRange(1, 100).Draw(t, "packets") {
		f := &flows[rapid.IntRange(0, len(flows)-1).Draw(t, "flow")]
		s := *f
		if rapid.IntRange(0, 7).Draw(t, "odd") == 0 {
			change := rapid.SampledFrom(changes).Draw(t, "change")
			change(&s)
			if rapid.Bool().Draw(t, "lasting") {
				change(f)
			}
		}
		all = append(all, s)
		f.Seq += uint32(s.Payload)
		f.ID += ids
	}
	return all
}

// The Splitter restores what the Coalescer has merged: every bit of every packet, and the order within each flow.
func coalescedPacketsComeBack(t *rapid.T) {
	shapes := drawShapes(t)
	var packets [][]byte
	sent, got := make(map[string][]string), make(map[string][]string)
	for _, s := range shapes {
		p := s.Build()
		packets = append(packets, append(make([]byte, testOffset), p...))
		sent[packettest.FlowOf(p)] = append(sent[packettest.FlowOf(p)], string(p))
	}
	for _, super := range merged(packets) {
		split, err := splitAll(super)
		if err != nil {
			t.Fatal(err)
		}
		for _, p := range split {
			f := packettest.FlowOf(p)
			got[f] = append(got[f], string(p))
		}
	}
	for f, want := range sent {
		if len(got[f]) != len(want) {
			t.Fatalf("flow %x has %d packets, want %d", f, len(got[f]), len(want))
		}
		for i := range want {
			if !samePacket([]byte(want[i]), []byte(got[f][i])) {
				t.Fatalf("flow %x, packet %d:\n%x became\n%x", f, i, want[i], got[f][i])
			}
		}
	}
}

// samePacket reports whether a and b are equal, except for the ID of an IPv4 packet that may not be fragmented (RFC 6864).
func samePacket(a, b []byte) bool {
	if len(a) == len(b) && a[0] == 0x45 && a[6]&0x40 != 0 && b[6]&0x40 != 0 && fold(sum(b[:20], 0)) == 1<<16-1 {
		a, b = slices.Clone(a), slices.Clone(b)
		if fold(sum(a[:20], 0)) == 1<<16-1 {
			copy(a[10:], []byte{0, 0})
			copy(b[10:], []byte{0, 0})
		}
		copy(a[4:], b[4:6])
	}
	return bytes.Equal(a, b)
}

func TestCoalescedPacketsComeBack(t *testing.T) { seeded.Check(t, coalescedPacketsComeBack) }

func FuzzCoalesce(f *testing.F) { f.Fuzz(rapid.MakeFuzz(coalescedPacketsComeBack)) }

// A stream is merged into as few packets as possible. A Coalescer that merges nothing would pass the test above.
func TestStreamsAreMerged(t *testing.T) {
	for _, ipv6 := range []bool{false, true} {
		for _, protocol := range []byte{ProtocolTCP, ProtocolUDP} {
			for _, step := range []uint16{0, 1} {
				var packets [][]byte
				s := packettest.Shape{IPv6: ipv6, Protocol: protocol, TTL: 64, Fragment: 0x4000, Flags: tcpACK, Payload: 1000}
				for range 70 {
					packets = append(packets, append(make([]byte, testOffset), s.Build()...))
					s.Seq += uint32(s.Payload)
					s.ID += step
				}
				supers := merged(packets)
				if len(supers) != 2 { // MaxSegments is 64
					t.Errorf("IPv6 %v, protocol %d, ID step %d: 70 packets become %d super-packets, want 2", ipv6, protocol, step, len(supers))
				}
				if h := parseVnet(supers[0]); h.gsoSize != 1000 || h.flags != vnetNeedsChecksum {
					t.Errorf("the vnet header is %+v, want the size 1000 and vnetNeedsChecksum", h)
				}
			}
		}
	}
}

// UDP is merged only if Coalescer.UDP says that the kernel supports it.
func TestUDPIsNotMergedForOldKernels(t *testing.T) {
	var c Coalescer
	p := packettest.Shape{Protocol: ProtocolUDP, Payload: 9}.Build()
	c.Add(p)
	c.Add(p)
	if c.n != 2 {
		t.Errorf("two datagrams become %d packets, want 2", c.n)
	}
}

func TestSum(t *testing.T) {
	plain := func(b []byte) uint16 { // RFC 1071 §4.1
		var acc uint32
		for i := range b {
			acc += uint32(b[i]) << (8 * (1 - i%2))
		}
		for acc>>16 != 0 {
			acc = acc>>16 + acc&0xffff
		}
		return uint16(acc)
	}
	r := rand.New(rand.NewPCG(1, 2))
	for n := range 300 {
		b := make([]byte, n)
		for i := range b {
			b[i] = byte(r.Uint32())
			if n%3 == 2 { // all ones cause the most carries
				b[i] = 0xff
			}
		}
		var got [2]byte
		le.PutUint16(got[:], fold(sum(b, 0)))
		if want := plain(b); be.Uint16(got[:]) != want {
			t.Errorf("the sum of %d bytes is %04x, want %04x", n, got, want)
		}
	}
}

// FuzzSplit feeds the Splitter with anything that could stand for a packet of the TUN.
func FuzzSplit(f *testing.F) {
	for _, ipv6 := range []bool{false, true} {
		for _, protocol := range []byte{ProtocolTCP, ProtocolUDP} {
			s := packettest.Shape{IPv6: ipv6, Protocol: protocol, TTL: 64, Flags: tcpACK, Payload: 100}
			a := append(make([]byte, testOffset), s.Build()...)
			s.Seq = 100
			s.ID = 1
			f.Add(merged([][]byte{a, append(make([]byte, testOffset), s.Build()...)})[0])
		}
	}
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		packets, err := splitAll(b)
		if err != nil {
			return
		}
		if len(packets) == 0 {
			t.Fatal("the Splitter returns neither a packet nor an error")
		}
		h := parseVnet(b)
		if h.gsoType == gsoNone {
			if len(packets) != 1 || len(packets[0]) != len(b)-VnetSize {
				t.Fatalf("a plain packet becomes %d packets or changes its length, want it whole", len(packets))
			}
			return
		}
		total := 0
		for i, p := range packets {
			total += len(p)
			if len(p) > len(b)-VnetSize {
				t.Fatalf("packet %d has %d bytes, want at most the input's %d", i, len(p), len(b)-VnetSize)
			}
			if i < len(packets)-1 && len(p) != len(packets[0]) {
				t.Fatalf("packet %d of %d has %d bytes, want %d like the first", i, len(packets), len(p), len(packets[0]))
			}
			if _, _, _, ok := ParseIP(p); !ok && p[0]>>4 == 4 {
				t.Fatalf("ParseIP refuses packet %d: %x", i, p)
			}
		}
		// Each further packet repeats the headers.
		headers := max(0, len(packets[0])-int(h.gsoSize))
		if want := len(b) - VnetSize + (len(packets)-1)*headers; len(packets) > 1 && total != want {
			t.Fatalf("the packets have %d bytes in all, want %d", total, want)
		}
	})
}

func BenchmarkSum(b *testing.B) {
	for _, n := range []int{20, 1400} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			p := make([]byte, n)
			b.SetBytes(int64(n))
			for b.Loop() {
				sum(p, 0)
			}
		})
	}
}

// BenchmarkSplit and BenchmarkCoalesce are what 45 segments of 1380 bytes cost beside crypto and system calls.
func BenchmarkSplit(b *testing.B) {
	super := merged(stream(45))[0]
	out := make([]byte, 1500)
	in := make([]byte, len(super))
	b.SetBytes(int64(len(super)))
	b.ReportAllocs()
	var s Splitter
	for b.Loop() {
		copy(in[:100], super)
		if s.Begin(in) != nil {
			b.Fatal("Begin refuses the super-packet")
		}
		for n := s.Size(); n > 0; n = s.Size() {
			s.Next(out[:n])
		}
	}
}

func BenchmarkCoalesce(b *testing.B) {
	packets := stream(45)
	var c Coalescer
	var header [VnetSize]byte
	first := slices.Clone(packets[0][:100])
	b.SetBytes(45 * 1420)
	b.ReportAllocs()
	for b.Loop() {
		copy(packets[0], first)
		for _, p := range packets {
			c.Add(p[testOffset:])
		}
		c.Supers()[0].Finish(&header)
		c.Reset()
	}
}

func stream(n int) (packets [][]byte) {
	s := packettest.Shape{Protocol: ProtocolTCP, TTL: 64, Fragment: 0x4000, Flags: tcpACK, Payload: 1380}
	for range n {
		packets = append(packets, append(make([]byte, testOffset), s.Build()...))
		s.Seq += uint32(s.Payload)
		s.ID++
	}
	return packets
}

// splitAll returns the packets that a Splitter makes of a vnet header and a packet. It does not modify super.
func splitAll(super []byte) (packets [][]byte, err error) {
	var s Splitter
	if err := s.Begin(append([]byte(nil), super...)); err != nil {
		return nil, err
	}
	for n := s.Size(); n > 0; n = s.Size() {
		p := make([]byte, n)
		s.Next(p)
		packets = append(packets, p)
		if len(packets) > 1<<16 {
			return nil, io.ErrShortBuffer
		}
	}
	return packets, nil
}
