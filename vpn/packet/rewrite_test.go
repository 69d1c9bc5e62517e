package packet

import (
	"bytes"
	"slices"
	"testing"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// synWith returns a SYN with these options, which are a multiple of four bytes. gVisor computes its checksums.
func synWith(v6 bool, ttl uint8, options ...byte) []byte {
	src, dst := tcpip.AddrFrom4([4]byte{10, 0, 0, 1}), tcpip.AddrFrom4([4]byte{10, 0, 0, 2})
	start := IPv4Header
	if v6 {
		src, dst = tcpip.AddrFrom16([16]byte{0xfd, 15: 1}), tcpip.AddrFrom16([16]byte{0xfd, 15: 2})
		start = IPv6Header
	}
	b := slices.Concat(make([]byte, start+tcpHeader), options)
	tcp := header.TCP(b[start:])
	tcp.Encode(&header.TCPFields{SrcPort: 4000, DstPort: 80, DataOffset: uint8(len(tcp)), Flags: header.TCPFlagSyn})
	tcp.SetChecksum(^tcp.CalculateChecksum(header.PseudoHeaderChecksum(ProtocolTCP, src, dst, uint16(len(tcp)))))
	if v6 {
		header.IPv6(b).Encode(&header.IPv6Fields{
			PayloadLength: uint16(len(tcp)), TransportProtocol: ProtocolTCP, HopLimit: ttl, SrcAddr: src, DstAddr: dst,
		})
		return b
	}
	ip := header.IPv4(b)
	ip.Encode(&header.IPv4Fields{TotalLength: uint16(len(b)), TTL: ttl, Protocol: ProtocolTCP, SrcAddr: src, DstAddr: dst})
	ip.SetChecksum(^ip.CalculateChecksum())
	return b
}

func TestClampMSS(t *testing.T) {
	for _, c := range []struct {
		name     string
		v6       bool
		in, want []byte // TCP options; the MSS is 2, 4 and a value of two bytes
	}{
		{"1460 becomes 1380", false, []byte{2, 4, 5, 180}, []byte{2, 4, 5, 100}},
		{"and 1360 for IPv6", true, []byte{2, 4, 5, 180}, []byte{2, 4, 5, 80}},
		{"at an odd offset", false, []byte{1, 2, 4, 35, 0, 1, 1, 0}, []byte{1, 2, 4, 5, 100, 1, 1, 0}},
		{"after another option", false, []byte{4, 2, 2, 4, 5, 180, 0, 0}, []byte{4, 2, 2, 4, 5, 100, 0, 0}},
		{"a smaller one stays", false, []byte{2, 4, 2, 24}, []byte{2, 4, 2, 24}},
		{"nothing after the end of the list", false, []byte{0, 2, 4, 5, 180, 0, 0, 0}, []byte{0, 2, 4, 5, 180, 0, 0, 0}},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := synWith(c.v6, 64, c.in...)
			ClampMSS(got, 1420)
			if want := synWith(c.v6, 64, c.want...); !bytes.Equal(got, want) {
				t.Errorf("ClampMSS leaves\n%x, want\n%x", got, want)
			}
		})
	}
}

func TestDecrementTTL(t *testing.T) {
	for _, v6 := range []bool{false, true} {
		for ttl := range 256 {
			got := synWith(v6, uint8(ttl))
			forwarded := DecrementTTL(got)
			if forwarded != (ttl > 1) {
				t.Errorf("IPv6 %v: DecrementTTL with TTL %d = %v, want %v", v6, ttl, forwarded, ttl > 1)
			}
			if want := synWith(v6, uint8(ttl-1)); forwarded && !bytes.Equal(got, want) {
				t.Errorf("DecrementTTL leaves\n%x, want\n%x", got, want)
			}
		}
	}
}

// FuzzRewrite checks that no packet that ParseIP accepts causes a panic.
func FuzzRewrite(f *testing.F) {
	f.Add(synWith(false, 64, 2, 4, 5, 180))
	f.Add(synWith(true, 1, 9, 0, 2, 4))
	f.Fuzz(func(_ *testing.T, b []byte) {
		if packet, _, _, ok := ParseIP(b); ok {
			ClampMSS(packet, 1420)
			DecrementTTL(packet)
		}
	})
}
