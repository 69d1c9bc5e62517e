// Package packettest builds TCP and UDP packets for tests. It shares no code with package packet.
package packettest

import (
	"encoding/binary"
	"fmt"

	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// Protocol numbers and TCP flags.
const (
	TCP = 6
	UDP = 17

	FIN = 0x01
	PSH = 0x08
	ACK = 0x10
	ECE = 0x40
	CWR = 0x80
)

const udpChecksumOffset = 6

var be = binary.BigEndian

// Shape holds the header fields and the payload size of a packet.
type Shape struct {
	IPv6          bool
	Protocol      byte
	Flow          byte // addresses and ports
	TOS, TTL      byte
	Fragment      uint16 // flags and offset
	ID            uint16
	Options       int  // words of IPv4 options, or an extension header if not 0
	TCPOptions    byte // one word of that byte, if not 0
	Seq, Ack      uint32
	Flags         byte
	Window        uint16
	Urgent        uint16
	Payload       int
	NoChecksum    bool // UDP over IPv4
	WrongIP       bool // checksum of the IPv4 header
	FlowLabel     byte
	AddressOffset byte // of the destination
}

// Build makes the packet, with correct checksums, except those that are meant to be missing or wrong.
func (s Shape) Build() []byte {
	var ip, transport []byte
	payload := make([]byte, s.Payload)
	for i := range payload {
		payload[i] = byte(s.Seq) + byte(i*7) + s.Flow
	}
	field := udpChecksumOffset
	switch s.Protocol {
	case TCP:
		field = header.TCPChecksumOffset
		transport = make([]byte, header.TCPMinimumSize, header.TCPMinimumSize+4+len(payload))
		be.PutUint16(transport, 1000+uint16(s.Flow))
		be.PutUint16(transport[2:], 443)
		be.PutUint32(transport[4:], s.Seq)
		be.PutUint32(transport[8:], s.Ack)
		transport[12] = 5 << 4
		transport[13] = s.Flags
		be.PutUint16(transport[14:], s.Window)
		be.PutUint16(transport[18:], s.Urgent)
		if s.TCPOptions != 0 {
			transport[12] = 6 << 4
			transport = append(transport, 1, 1, 1, s.TCPOptions)
		}
	default:
		transport = make([]byte, header.UDPMinimumSize)
		be.PutUint16(transport, 1000+uint16(s.Flow))
		be.PutUint16(transport[2:], 443)
		be.PutUint16(transport[4:], uint16(header.UDPMinimumSize+len(payload)))
	}
	transport = append(transport, payload...)
	var addresses []byte
	if s.IPv6 {
		ip = make([]byte, header.IPv6MinimumSize)
		be.PutUint32(ip, 6<<28|uint32(s.TOS)<<20|uint32(s.FlowLabel))
		ip[6] = s.Protocol
		ip[7] = s.TTL
		copy(ip[8:], []byte{0xfd, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9})
		copy(ip[24:], []byte{0xfd, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, s.AddressOffset})
		addresses = ip[8:40]
		if s.Options != 0 { // destination options, padded
			ip[6] = 60
			ip = append(ip, s.Protocol, 0, 1, 4, 0, 0, 0, 0)
		}
		be.PutUint16(ip[4:], uint16(len(ip)-header.IPv6MinimumSize+len(transport)))
	} else {
		ip = make([]byte, header.IPv4MinimumSize)
		for range s.Options {
			ip = append(ip, 1, 1, 1, 1)
		}
		ip[0] = 4<<4 | byte(len(ip)/4)
		ip[1] = s.TOS
		ip[8] = s.TTL
		ip[9] = s.Protocol
		be.PutUint16(ip[2:], uint16(len(ip)+len(transport)))
		be.PutUint16(ip[4:], s.ID)
		be.PutUint16(ip[6:], s.Fragment)
		copy(ip[12:], []byte{10, 1, 0, 9, 10, 2, 0, s.AddressOffset})
		addresses = ip[12:20]
	}
	sum := ^checksum.Checksum(transport,
		checksum.Checksum(addresses, checksum.Combine(uint16(s.Protocol), uint16(len(transport)))))
	if sum == 0 && s.Protocol != TCP {
		sum = 0xffff
	}
	be.PutUint16(transport[field:], sum)
	if s.NoChecksum && s.Protocol == UDP {
		be.PutUint16(transport[field:], 0)
	}
	if !s.IPv6 {
		be.PutUint16(ip[10:], ^checksum.Checksum(ip, 0))
		if s.WrongIP {
			ip[10] ^= 1
		}
	}
	return append(ip, transport...)
}

// FlowOf returns a packet's protocol, addresses and ports. Packets with the same result must stay in order.
func FlowOf(p []byte) string {
	headers := int(p[0]&15) * 4
	protocol := p[9]
	addresses := p[12:20]
	if p[0]>>4 == 6 {
		headers = header.IPv6MinimumSize
		protocol = p[6]
		addresses = p[8:40]
		if protocol == 60 { // destination options
			protocol = p[headers]
			headers += 8
		}
	}
	return fmt.Sprintf("%d %x %x", protocol, addresses, p[headers:headers+4])
}
