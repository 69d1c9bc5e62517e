package filter

import (
	"net/netip"
	"slices"
	"testing"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

var addr = netip.MustParseAddr

func tcp(src, dst netip.Addr, from, to uint16, flags byte) []byte {
	b := make([]byte, 24)
	be.PutUint32(b, uint32(from)<<16|uint32(to))
	b[12] = 5 << 4 // the header has five words
	b[13] = flags
	return vpntest.Packet(src, dst, TCP, b)
}

func udp(src, dst netip.Addr, from, to uint16) []byte {
	b := make([]byte, 24)
	be.PutUint32(b, uint32(from)<<16|uint32(to))
	return vpntest.Packet(src, dst, UDP, b)
}

// tooBig returns the ICMP error of a path's MTU, with as little of the packet as RFC 792 allows.
func tooBig(src, dst netip.Addr, about []byte) []byte {
	if dst.Is4() {
		return vpntest.Packet(src, dst, ICMP, append([]byte{3, 4, 0, 0, 0, 0, 5, 0}, about[:ipv4Header+8]...))
	}
	return vpntest.Packet(src, dst, icmpv6, append([]byte{2, 0, 0, 0, 0, 0, 5, 0}, about[:ipv6Header+8]...))
}

// extended inserts an IPv6 extension header of 8 bytes before all others.
func extended(packet []byte, header byte, field uint16) []byte {
	b := slices.Insert(slices.Clone(packet), ipv6Header, packet[6], 0, byte(field>>8), byte(field), 0, 0, 0, 0)
	b[6] = header
	be.PutUint16(b[4:], uint16(len(b)-ipv6Header))
	return b
}

func withOptions(packet []byte, options ...byte) []byte {
	b := slices.Insert(slices.Clone(packet), ipv4Header, options...)
	b[0] += byte(len(options) / 4)
	be.PutUint16(b[2:], uint16(len(b)))
	return b
}

// fragmentOf returns n bytes of a packet's payload as a fragment with that offset, in units of 8 bytes.
func fragmentOf(packet []byte, offset uint16, n int) []byte {
	src, dst, protocol, payload, _ := vpntest.Parse(packet)
	b := vpntest.Packet(src, dst, protocol, payload[:n])
	if src.Is6() {
		return extended(b, fragmentHeader, offset<<3|1)
	}
	be.PutUint16(b[6:], 0x2000|offset)
	return b
}

func parsed(tb testing.TB, b []byte) *Packet {
	tb.Helper()
	p := new(Packet)
	if n := p.Parse(b); n != len(b) {
		tb.Fatalf("Parse(%x) = %d, want %d", b, n, len(b))
	}
	return p
}

func TestPacketsOfOneFlowAreEqual(t *testing.T) {
	for _, f := range families {
		const push = 0x08
		a, b := tcp(f.anna, f.server, 1, 2, tcpACK), tcp(f.anna, f.server, 1, 2, tcpACK|push)
		b[len(b)-20]++ // the sequence number
		for _, pair := range [][2][]byte{
			{a, b},
			{fragmentOf(a, 3, 8), fragmentOf(b, 9, 16)},
			{vpntest.EchoRequest(f.anna, f.server, 7, 1, nil), vpntest.EchoRequest(f.anna, f.server, 7, 2, a)},
		} {
			if p, q := parsed(t, pair[0]), parsed(t, pair[1]); *p != *q {
				t.Errorf("two packets of one flow are parsed as\n%+v and\n%+v, want equal values", p, q)
			}
		}
	}
}

// FuzzPass shows that Parse refuses what packet.ParseIP does, and that no bytes get round the rules: bob may do nothing, and
// nobody may reach a link-local address.
func FuzzPass(f *testing.F) {
	for _, a := range families {
		for _, c := range a.guardCases() {
			f.Add(c.packet)
		}
		f.Add(tcp(a.bob, a.server, 443, 443, tcpACK))
		f.Add(tooBig(a.bob, a.server, udp(a.server, a.bob, 5000, 5000)))
	}
	policy := officePolicy()
	policy.Inner = nil
	filter := Compile(policy)
	f.Fuzz(func(t *testing.T, b []byte) {
		var p Packet
		n := p.Parse(b)
		pkt, src, dst, ok := packet.ParseIP(b)
		if ok != (n > 0) {
			t.Fatalf("Parse = %d, but ParseIP accepts the packet: %v", n, ok)
		}
		if !ok {
			return
		}
		if n != len(pkt) {
			t.Fatalf("Parse = %d, want %d as ParseIP", n, len(pkt))
		}
		if p.Src != src || p.Dst != dst {
			t.Fatalf("Parse finds %v to %v, want %v to %v as ParseIP", p.Src, p.Dst, src, dst)
		}
		var flows Flows
		flows.Pin(&p, ToDevice, Pin{Exit: 1}, start) // a pin must admit nothing
		flows.UsePin(&p, FromDevice, start)
		about, isError := p.About()
		for _, a := range families {
			if src == a.bob && (!isError || about == src) && filter.passes(&p, FromDevice, &flows, start) {
				t.Errorf("a packet from Bob passes: %+v", p)
			}
			if dst == a.bob && filter.passes(&p, ToDevice, &flows, start) {
				t.Errorf("a packet to Bob passes: %+v", p)
			}
		}
		if dst.IsLinkLocalUnicast() && (filter.passes(&p, FromDevice, &flows, start) || !filter.Guards(&p)) {
			t.Errorf("a packet to a link-local address passes, or is not guarded: %+v", p)
		}
	})
}
