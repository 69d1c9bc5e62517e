package offload

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	stack "gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/packet"
)

// trial is a packet, or packets that belong together, and what they have caused.
type trial struct {
	what string
	outcome
}

// TestDifferential sends the same random packets through the kernel alone, and through a host whose flows are offloaded. The same
// bytes must come out at the same places, ICMP errors included.
func TestDifferential(t *testing.T) {
	seed := rand.Uint64()
	n := testenv.Size(1000, 10000)
	var trials [2][]trial
	for i, name := range []string{"kernel", "offload"} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t)
			random := rand.New(rand.NewPCG(seed, 0))
			r.begin(testFlows...)
			for j := range n {
				if j%500 == 0 { // before the leases end
					r.shell("nft add table ip renewal; nft delete table ip renewal")
					r.busy(name == "offload", testFlows...)
				}
				trials[i] = append(trials[i], r.try(random, uint16(j)))
			}
		})
	}
	if len(trials[1]) < n {
		t.SkipNow()
	}
	ways := map[string]int{}
	for j, want := range trials[0] {
		got := trials[1][j]
		ways[got.way()]++
		if !slices.Equal(got.lines, want.lines) {
			t.Fatalf("seed %d, trial %d, %s:\nkernel:  %.300q\noffload: %.300q", seed, j, want.what, want.lines, got.lines)
		}
	}
	t.Log(ways)
	if min(ways[offloaded], ways[inKernel], ways[dropped]) < n/20 {
		t.Errorf("the trials took the ways %v, want each of the three at least %d times", ways, n/20)
	}
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func randomShape(random *rand.Rand, id uint16) shape {
	s := shape{payload: random.IntN(usual.payload + 1), id: id * 8, tos: uint8(random.IntN(4)), noDF: random.IntN(2) == 0}
	switch random.IntN(16) {
	case 0:
		s.payload = random.IntN(8)
	case 1:
		s.payload = usual.payload + random.IntN(240) // beyond the MTU of the tunnel
	case 2:
		s.hopsLess = pick[uint8](random, 1, 62, 63, 64)
	case 3:
		s.tos = uint8(random.Uint32())
	case 4:
		const ack = stack.TCPFlagAck
		s.flags = pick(random, ack|stack.TCPFlagPsh, ack|stack.TCPFlagEce|stack.TCPFlagCwr, ack|stack.TCPFlagUrg, stack.TCPFlagPsh,
			ack|stack.TCPFlagSyn|stack.TCPFlagFin, stack.TCPFlagFin)
	}
	return s
}

// try sends one random packet, a run of packets, or the fragments of a packet.
func (r *rig) try(random *rand.Rand, id uint16) (t trial) {
	f := pick(random, testFlows...)
	s := randomShape(random, id)
	inbound := random.IntN(2) == 0
	build := f.inbound
	if !inbound {
		build = f.outbound
		if random.IntN(16) == 0 {
			s.payload = 1400 + random.IntN(400) // around the MTU of the card
		}
	}
	t.what = fmt.Sprintf("flow %v, inbound %v, %+v", f, inbound, s)
	if f.isOuter() && !inbound {
		s.payload++
		return trial{t.what, r.send(f, s.message())}
	}
	packets := [][]byte{build(s)}
	merged := false
	switch kind := random.IntN(8); {
	case kind == 0 && s.flags == 0 && s.payload > 0:
		merged = true
		t.what += ", merged"
		for range 1 + random.IntN(6) {
			s.seq += uint32(s.payload)
			s.id++
			packets = append(packets, build(s))
		}
	case kind == 1 && s.payload > 64:
		packets = fragments(packets[0], id)
		t.what += ", fragments"
	case kind <= 3:
		t.what += ", " + damage(random, &packets[0])
	}
	switch {
	case !inbound:
		t.outcome = r.write(packets...)
	case merged:
		t.outcome = r.arrive(0, framed(packets...))
	default:
		for _, p := range packets {
			card, frame, how := misdirect(random, framed(p), len(packets) == 1)
			t.what += how
			t.outcome = r.arrive(card, frame)
		}
	}
	return t
}

// fragments cuts a packet in two.
func fragments(p []byte, id uint16) (both [][]byte) {
	const cut = 48
	for i := range uint16(2) {
		var q []byte
		if p[0]>>4 == 4 {
			q = slices.Concat(p[:20], [][]byte{p[20:][:cut], p[20+cut:]}[i])
			be.PutUint16(q[6:], (1-i)<<13|i*cut/8)
		} else {
			q = slices.Concat(p[:40], []byte{p[6], 0, 0, byte(i*cut | (1 - i)), 0, 1, byte(id >> 8), byte(id)}, [][]byte{p[40:][:cut], p[40+cut:]}[i])
			q[6] = 44
		}
		both = append(both, setLength(q, len(q)))
	}
	return both
}

// setLength sets the length in the IP header, and the header's checksum.
func setLength(p []byte, length int) []byte {
	if p[0]>>4 == 6 {
		be.PutUint16(p[4:], uint16(length-40))
		return p
	}
	be.PutUint16(p[2:], uint16(length))
	clear(p[10:12])
	be.PutUint16(p[10:], ^checksum.Checksum(p[:p[0]&15*4], 0))
	return p
}

// damage makes a packet malformed or unusual, and says how.
func damage(random *rand.Rand, packetOf *[]byte) string {
	p := *packetOf
	ip, protocol := 20, p[9]
	if p[0]>>4 == 6 {
		ip, protocol = 40, p[6]
	}
	field := ip + 6 // the offset of the transport checksum
	if protocol == packet.ProtocolTCP {
		field = ip + 16
	}
	how := pick(random, "transport checksum", "no checksum", "header checksum", "cut off", "padded", "short length", "options", "transport length")
	switch {
	case how == "transport checksum":
		p[field] ^= 0x10
	case how == "no checksum":
		clear(p[field:][:2])
	case how == "header checksum" && ip == 20:
		p[10] ^= 0x10
	case how == "cut off":
		p = p[:1+random.IntN(len(p)-1)]
	case how == "padded":
		p = append(p, 1, 2, 3)
	case how == "short length":
		setLength(p, max(ip+1, len(p)-1-random.IntN(30)))
	case how == "options" && ip == 20:
		p[0]++
		p = setLength(slices.Insert(p, ip, 1, 1, 1, 0), len(p)+4)
	case how == "options":
		p[6] = 60
		p = setLength(slices.Insert(p, ip, protocol, 0, 1, 4, 0, 0, 0, 0), len(p)+8)
	case how == "transport length" && protocol == packet.ProtocolTCP:
		be.PutUint16(p[field:], add(be.Uint16(p[field:]), 0x1000)) // the checksum stays right
		p[ip+12] -= 0x10
	case how == "transport length":
		be.PutUint16(p[field:], add(be.Uint16(p[field:]), ^uint16(1)))
		be.PutUint16(p[ip+4:], be.Uint16(p[ip+4:])+1)
	}
	*packetOf = p
	return how
}

// misdirect now and then makes a frame arrive in a way that the host refuses, if that is allowed.
func misdirect(random *rand.Rand, frame []byte, allowed bool) (card int, _ []byte, how string) {
	ethernet := frame[packet.VnetSize:]
	switch kind := random.IntN(24); {
	case !allowed:
	case kind == 0:
		ethernet[4] = 1 // the address of card1
		return 1, frame, ", other card"
	case kind == 1:
		ethernet[5] = 9
		return 0, frame, ", other receiver"
	case kind == 2:
		ethernet[11] = 9
		return 0, frame, ", other sender"
	case kind == 3:
		return 0, slices.Insert(frame, packet.VnetSize+12, 0x81, 0, 0, 5), ", other VLAN"
	}
	return 0, frame, ""
}

// FuzzFrame checks that a frame which the parser accepts can be translated, and is then an intact packet of the same flow.
func FuzzFrame(f *testing.F) {
	for _, flow := range testFlows {
		f.Add(framed(flow.inbound(shape{payload: 9})))
		f.Add(framed(flow.inbound(shape{payload: 8}), flow.inbound(shape{payload: 8, seq: 8, id: 1})))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var in frame
		b = slices.Clone(b)
		if !in.parse(b) || in.foreign || byte(in.class) < 2 {
			return
		}
		unverified := b[vnetFlags] == 0
		to := in.reversed()
		to.src[1]++
		to.ports[3]++
		translation := newTranslation(in.tuple, to)
		translation.apply(in.packet, &in.header, in.partial)
		var s packet.Splitter
		if s.Begin(in.asFromTUN(b)) != nil {
			return
		}
		for s.Size() > 0 {
			p := make([]byte, s.Size())
			s.Next(p)
			var out header
			if !out.parse(p) {
				t.Fatalf("parse refuses the translated packet %x", p)
			}
			if out.tuple != to {
				t.Fatalf("the translated packet %x has the tuple %v, want %v", p, out.tuple, to)
			}
			if out.class != in.class-1 {
				t.Fatalf("the translated packet %x has the class %#x, want %#x", p, out.class, in.class-1)
			}
			if !out.intact(p, !unverified && in.segment == 0) {
				t.Fatalf("the translated packet %x has a wrong checksum", p)
			}
		}
	})
}
