package tun

import (
	"encoding/binary"
	"errors"
	"math/bits"
	"net/netip"
)

var (
	le = binary.LittleEndian
	be = binary.BigEndian
)

// Layout of the header that precedes each packet on a TUN with IFF_VNET_HDR: struct virtio_net_hdr (linux/virtio_net.h), little
// endian on all supported machines.
//
//	flags 1 │ gsoType 1 │ length of headers 2 │ gsoSize 2 │ checksum start 2 │ checksum offset 2
//
// A packet with a gsoType is a super-packet: one set of headers followed by the payloads of many packets, each gsoSize bytes
// long except the last.
const (
	VnetSize = 10

	vnetNeedsChecksum = 1

	gsoNone = 0
	gsoTCP4 = 1
	gsoTCP6 = 4
	gsoUDP  = 5    // VIRTIO_NET_HDR_GSO_UDP_L4
	gsoECN  = 0x80 // flag on a TCP type: the first packet has CWR
)

// Transport protocol numbers, header sizes and TCP flags.
const (
	protocolTCP = 6
	protocolUDP = 17

	tcpHeader = 20 // without options
	udpHeader = 8

	tcpChecksum = 16 // offset in the header
	udpChecksum = 6

	tcpFIN = 0x01
	tcpPSH = 0x08
	tcpACK = 0x10
	tcpECE = 0x40
	tcpCWR = 0x80
)

var errVnet = errors.New("packet does not match its vnet header")

type vnetHeader struct {
	flags, gsoType                               byte
	headers, gsoSize, checksumStart, checksumOff uint16
}

func parseVnet(b []byte) (h vnetHeader) {
	_ = b[VnetSize-1]
	return vnetHeader{
		flags: b[0], gsoType: b[1], headers: le.Uint16(b[2:]),
		gsoSize: le.Uint16(b[4:]), checksumStart: le.Uint16(b[6:]), checksumOff: le.Uint16(b[8:]),
	}
}

func (h vnetHeader) put(b *[VnetSize]byte) {
	b[0], b[1] = h.flags, h.gsoType
	le.PutUint16(b[2:], h.headers)
	le.PutUint16(b[4:], h.gsoSize)
	le.PutUint16(b[6:], h.checksumStart)
	le.PutUint16(b[8:], h.checksumOff)
}

const (
	ipv4Header = 20
	ipv6Header = 40
)

// ParseIP returns the IP packet at the start of b, without trailing bytes, and its source and destination. ok is false if b
// holds no valid packet, or the packet has IPv4-mapped IPv6 addresses, which could be mistaken for IPv4 addresses.
func ParseIP(b []byte) (packet []byte, src, dst netip.Addr, ok bool) {
	if len(b) < ipv4Header {
		return nil, src, dst, false
	}
	switch b[0] >> 4 {
	case 4:
		n := int(be.Uint16(b[2:]))
		if n < ipv4Header || n > len(b) {
			return nil, src, dst, false
		}
		return b[:n], netip.AddrFrom4([4]byte(b[12:16])), netip.AddrFrom4([4]byte(b[16:20])), true
	case 6:
		if len(b) < ipv6Header {
			return nil, src, dst, false
		}
		n := ipv6Header + int(be.Uint16(b[4:]))
		if n > len(b) {
			return nil, src, dst, false
		}
		src, dst = netip.AddrFrom16([16]byte(b[8:24])), netip.AddrFrom16([16]byte(b[24:40]))
		return b[:n], src, dst, !src.Is4In6() && !dst.Is4In6()
	}
	return nil, src, dst, false
}

// sum adds b, as little-endian 16-bit words, to a ones' complement sum (RFC 1071). Only the last part of a sum may have
// an odd length.
func sum(b []byte, acc uint64) uint64 {
	var carry uint64
	for len(b) >= 64 {
		acc, carry = bits.Add64(acc, le.Uint64(b), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[8:]), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[16:]), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[24:]), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[32:]), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[40:]), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[48:]), carry)
		acc, carry = bits.Add64(acc, le.Uint64(b[56:]), carry)
		b = b[64:]
	}
	for len(b) >= 8 {
		acc, carry = bits.Add64(acc, le.Uint64(b), carry)
		b = b[8:]
	}
	if len(b) >= 4 {
		acc, carry = bits.Add64(acc, uint64(le.Uint32(b)), carry)
		b = b[4:]
	}
	var last uint64
	for i, c := range b {
		last |= uint64(c) << (8 * i)
	}
	acc, carry = bits.Add64(acc, last, carry)
	acc, carry = bits.Add64(acc, 0, carry)
	return acc + carry
}

// fold reduces a sum to 16 bits. Storing the result little-endian yields network byte order.
func fold(acc uint64) uint16 {
	acc = acc>>32 + acc&(1<<32-1)
	acc = acc>>16 + acc&(1<<16-1)
	acc = acc>>16 + acc&(1<<16-1)
	return uint16(acc>>16 + acc)
}

// pseudoSum returns the pseudo header sum for n bytes of TCP or UDP (RFC 9293 §3.1, RFC 8200 §8.1). addresses is the source
// address followed by the destination address.
func pseudoSum(addresses []byte, protocol byte, n int) uint64 {
	var tail [4]byte
	tail[1] = protocol
	be.PutUint16(tail[2:], uint16(n))
	return sum(tail[:], sum(addresses, 0))
}
