package tun

import "math/bits"

// DecrementTTL decrements the TTL or hop limit of a packet that ParseIP accepts, and reports whether it may be forwarded.
func DecrementTTL(packet []byte) bool {
	if packet[0]>>4 == 6 {
		packet[7] = max(packet[7], 1) - 1
		return packet[7] > 0
	}
	if packet[8] <= 1 {
		return false
	}
	old := be.Uint16(packet[8:])
	packet[8]--
	adjustChecksum(packet[10:], old, be.Uint16(packet[8:]))
	return true
}

// ClampMSS lowers the maximum segment size of a TCP SYN (RFC 9293 §3.7.1) to fit mtu bytes. packet must be valid for ParseIP.
// Other packets, and SYNs after IPv6 extension headers, are left unchanged.
func ClampMSS(packet []byte, mtu int) {
	start, protocol, most := ipv6Header, packet[6], mtu-ipv6Header-tcpHeader
	if packet[0]>>4 == 4 {
		start, protocol, most = int(packet[0]&15)*4, packet[9], mtu-ipv4Header-tcpHeader
		if be.Uint16(packet[6:])&0x1fff != 0 { // a later fragment
			return
		}
	}
	const syn, endOfList, noOperation, segmentSize = 0x02, 0, 1, 2
	if protocol != protocolTCP || len(packet) < start+tcpHeader || packet[start+13]&syn == 0 {
		return
	}
	tcp := packet[start:min(len(packet), start+max(tcpHeader, int(packet[start+12]>>4)*4))]
	for i := tcpHeader; i+4 <= len(tcp) && tcp[i] != endOfList; {
		if tcp[i] == noOperation {
			i++
			continue
		}
		if old, mss := be.Uint16(tcp[i+2:]), uint16(most); tcp[i] == segmentSize && tcp[i+1] == 4 && old > mss {
			be.PutUint16(tcp[i+2:], mss)
			if i%2 == 1 { // the value straddles two checksum words
				old, mss = bits.ReverseBytes16(old), bits.ReverseBytes16(mss)
			}
			adjustChecksum(tcp[16:], old, mss)
		}
		i += max(2, int(tcp[i+1]))
	}
}

// adjustChecksum incrementally updates a checksum for one changed word (RFC 1624, equation 3).
func adjustChecksum(checksum []byte, old, now uint16) {
	be.PutUint16(checksum, ^fold(uint64(^be.Uint16(checksum))+uint64(^old)+uint64(now)))
}
