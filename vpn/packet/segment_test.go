package packet

import (
	"net/netip"
	"testing"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

func TestReset(t *testing.T) {
	for _, ends := range [][2]string{{"10.0.0.2:40000", "192.0.2.9:22"}, {"[fd00::2]:40000", "[2001:db8::9]:22"}} {
		device, server := netip.MustParseAddrPort(ends[0]), netip.MustParseAddrPort(ends[1])
		segment := func(flags header.TCPFlags) []byte {
			b := emptySegment(device, server, 1, byte(flags), 0)
			header.TCP(b[len(b)-tcpHeader:]).SetAckNumber(4711)
			return b
		}
		packet, src, dst, ok := ParseIP(Reset(segment(header.TCPFlagAck)))
		if !ok {
			t.Fatal("Reset(an ACK) returns no packet, want a reset")
		}
		_, payload := upperLayer(packet)
		h := header.TCP(payload)
		from, to := netip.AddrPortFrom(src, h.SourcePort()), netip.AddrPortFrom(dst, h.DestinationPort())
		if from != server || to != device {
			t.Errorf("the reset goes from %v to %v, want from %v to %v", from, to, server, device)
		}
		if h.Flags() != header.TCPFlagRst {
			t.Errorf("the reset has the flags %v, want only RST", h.Flags())
		}
		if h.SequenceNumber() != 4711 {
			t.Errorf("the reset has the sequence number %d, want the acknowledged 4711", h.SequenceNumber())
		}
		if !h.IsChecksumValid(tcpip.AddrFromSlice(src.AsSlice()), tcpip.AddrFromSlice(dst.AsSlice()), 0, 0) {
			t.Errorf("the reset %x has a wrong checksum", packet)
		}
		for _, flags := range []header.TCPFlags{header.TCPFlagSyn, header.TCPFlagRst | header.TCPFlagAck} {
			if answer := Reset(segment(flags)); answer != nil {
				t.Errorf("Reset(a segment with the flags %v) = %x, want nil", flags, answer)
			}
		}
	}
}

func FuzzAnswer(f *testing.F) {
	from, to := netip.MustParseAddrPort("10.0.0.2:1"), netip.MustParseAddrPort("192.0.2.9:2")
	for flags, want := range map[byte]bool{
		tcpSYN | tcpACK:          true,
		tcpSYN:                   false,
		tcpACK:                   false,
		tcpRST | tcpACK:          false,
		tcpSYN | tcpRST | tcpACK: false,
	} {
		b := SYN(from, to, 3)
		tcp := header.TCP(b[IPv4Header:])
		tcp.SetAckNumber(8)
		tcp.SetFlags(flags)
		source, id, ok := Answer(b)
		if ok != want {
			f.Errorf("Answer(a segment with the flags %#x) has ok %v, want %v", flags, ok, want)
		}
		if ok && (source != from || id != 7) {
			f.Errorf("Answer = %v, %d; want %v, 7", source, id, from)
		}
		f.Add(b)
	}
	f.Add(EchoRequest(netip.MustParseAddr("fd00::2"), netip.MustParseAddr("fd00::9"), 3, 64, 0))
	f.Fuzz(func(t *testing.T, packet []byte) {
		if source, _, ok := Answer(packet); ok && source.Port() != 0 && Reset(packet) == nil {
			t.Errorf("the connection of %x cannot be reset", packet)
		}
	})
}

func FuzzReset(f *testing.F) {
	f.Add(Tickle(netip.MustParseAddrPort("10.0.0.2:1"), netip.MustParseAddrPort("192.0.2.9:2"), 3))
	f.Add(Tickle(netip.MustParseAddrPort("[fd00::2]:1"), netip.MustParseAddrPort("[fd00::9]:2"), 3))
	f.Fuzz(func(t *testing.T, packet []byte) {
		if answer := Reset(packet); len(answer) > len(packet) || Reset(answer) != nil {
			t.Errorf("Reset(%x) = %x, want a packet that is no longer and gets no reset itself", packet, answer)
		}
	})
}
