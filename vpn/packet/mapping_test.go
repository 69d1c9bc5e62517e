package packet

import (
	"bytes"
	"net/netip"
	"slices"
	"testing"
)

var testMappings = Mappings{
	{netip.MustParsePrefix("10.77.4.0/23"), netip.MustParsePrefix("192.168.0.0/23")},
	{netip.MustParsePrefix("fd77:5::/64"), netip.MustParsePrefix("fd00:1::/64")},
}

// wholePacket returns a packet whose checksums are computed from scratch.
func wholePacket(src, dst netip.Addr, protocol byte, data []byte) []byte {
	payload := slices.Concat(make([]byte, tcpHeader), data)
	addresses := slices.Concat(src.AsSlice(), dst.AsSlice())
	at := map[byte]int{ProtocolTCP: tcpChecksum, ProtocolUDP: udpChecksum}[protocol]
	le.PutUint16(payload[at:], ^fold(sum(payload, pseudoSum(addresses, protocol, len(payload)))))
	if protocol == ProtocolUDP && le.Uint16(payload[at:]) == 0 {
		le.PutUint16(payload[at:], 0xffff)
	}
	if src.Is6() {
		return slices.Concat([]byte{0x60, 0, 0, 0, byte(len(payload) >> 8), byte(len(payload)), protocol, 64}, addresses, payload)
	}
	b := slices.Concat([]byte{0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0}, addresses, payload)
	be.PutUint16(b[2:], uint16(len(b)))
	le.PutUint16(b[10:], ^fold(sum(b[:IPv4Header], 0)))
	return b
}

// fragmentOf returns the fragment of a wholePacket from an offset on, or the first 24 bytes for offset 0.
func fragmentOf(packet []byte, offset int) []byte {
	_, payload := upperLayer(packet)
	header := slices.Clone(packet[:len(packet)-len(payload)])
	payload = payload[offset:]
	more := 0 // the flag "more fragments"
	if offset == 0 {
		payload = payload[:24]
		more = 1
	}
	if len(header) == IPv6Header {
		header = append(header, header[6], 0, 0, byte(offset|more), 0, 0, 0, 1)
		header[6] = 44
		be.PutUint16(header[4:], uint16(8+len(payload)))
		return append(header, payload...)
	}
	be.PutUint16(header[2:], uint16(IPv4Header+len(payload)))
	be.PutUint16(header[6:], uint16(more<<13|offset/8))
	header[10], header[11] = 0, 0
	le.PutUint16(header[10:], ^fold(sum(header, 0)))
	return append(header, payload...)
}

// FuzzMappings compares translated packets with packets that were built with the other address.
func FuzzMappings(f *testing.F) {
	f.Add([]byte("some bytes of odd length, enough for a checksum"), byte(7))
	f.Add(wholePacket(netip.MustParseAddr("fd00:1::1"), netip.MustParseAddr("fd77:5::1"), ProtocolUDP, nil), byte(255))
	f.Fuzz(func(t *testing.T, data []byte, host byte) {
		// Any bytes are translated without a panic.
		testMappings.FromLAN(slices.Clone(data))
		testMappings.ToLAN(slices.Clone(data))
		data = append([]byte("padding!"), data[:min(len(data), 1400)]...)
		with := func(text string) netip.Addr {
			b := netip.MustParseAddr(text).AsSlice()
			b[len(b)-1] = host
			a, _ := netip.AddrFromSlice(b)
			return a
		}
		for _, c := range [][3]string{{"192.168.1.0", "10.77.5.0", "100.64.0.0"}, {"fd00:1::", "fd77:5::", "fd64::"}} {
			lan, mapped, other := with(c[0]), with(c[1]), with(c[2])
			for _, protocol := range []byte{ProtocolTCP, ProtocolUDP} {
				packets := func(src, dst netip.Addr) [][]byte {
					whole := wholePacket(src, dst, protocol, data)
					return [][]byte{whole, fragmentOf(whole, 0), fragmentOf(whole, 24), Unreachable(wholePacket(dst, src, protocol, data), 0)}
				}
				compare := func(translate func([]byte), got, want [][]byte) {
					for i := range got {
						translate(got[i])
						if !bytes.Equal(got[i], want[i]) {
							t.Errorf("packet %d is\n%x, want\n%x", i, got[i], want[i])
						}
					}
				}
				compare(testMappings.FromLAN, packets(lan, other), packets(mapped, other))
				compare(testMappings.ToLAN, packets(other, mapped), packets(other, lan))
				compare(testMappings.ToLAN, packets(other, lan), packets(other, lan))
			}
		}
	})
}
