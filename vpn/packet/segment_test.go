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
			t.Fatal("no reset")
		}
		_, payload := upperLayer(packet)
		h := header.TCP(payload)
		if netip.AddrPortFrom(src, h.SourcePort()) != server || netip.AddrPortFrom(dst, h.DestinationPort()) != device ||
			h.Flags() != header.TCPFlagRst || h.SequenceNumber() != 4711 || !h.IsChecksumValid(tcpip.AddrFromSlice(src.AsSlice()), tcpip.AddrFromSlice(dst.AsSlice()), 0, 0) {
			t.Errorf("the reset is %x", packet)
		}
		if Reset(segment(header.TCPFlagSyn)) != nil || Reset(segment(header.TCPFlagRst|header.TCPFlagAck)) != nil {
			t.Error("a SYN or a reset is answered")
		}
	}
}

func FuzzAnswer(f *testing.F) {
	from, to := netip.MustParseAddrPort("10.0.0.2:1"), netip.MustParseAddrPort("192.0.2.9:2")
	for flags, want := range map[byte]bool{0x12: true, 0x02: false, 0x10: false, 0x14: false, 0x16: false} {
		b := SYN(from, to, 3)
		b[IPv4Header+11], b[IPv4Header+13] = 8, flags
		if source, id, ok := Answer(b); ok != want || (ok && (source != from || id != 7)) {
			f.Errorf("flags %#x: %v, %d, %t", flags, source, id, ok)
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
			t.Errorf("%x is answered with %x", packet, answer)
		}
	})
}
