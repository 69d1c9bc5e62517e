// Package control implements the protocol with which a client fetches its configuration from the cluster: UDP datagrams
// inside the tunnel, sent to a fixed address that the serving gateway answers itself. See
// docs/design/client.md.
//
// WireGuard authenticates and encrypts the datagrams, and gateways drop packets that spoof the server's address.
// [Client] is the device's side; [Request] and [Encoded] are the gateway's. Both sides exchange whole IP packets.
package control

import (
	"encoding/binary"
	"net/netip"
)

var be = binary.BigEndian

// Protocol is the version of the protocol, and the first byte of every message.
const Protocol = 1

// Port is the UDP port at both ends. It is below 1024, so that on most systems an unprivileged program on the device
// cannot send requests through the tunnel.
const Port = 820

// The server's addresses are link-local, so no pool or network can contain them. Hosts never autoconfigure an address
// in 169.254.255.0/24 (RFC 3927 §2.1).
var (
	server4 = netip.MustParseAddr("169.254.255.109")
	server6 = netip.MustParseAddr("fe80::6761:7465:6d65:7368")
)

// ServerAddrs returns the IPv4 and the IPv6 address of the server. They are the same in every cluster.
func ServerAddrs() [2]netip.Addr { return [2]netip.Addr{server4, server6} }

// ServerPrefixes returns ServerAddrs as prefixes. A client adds them to its peer's allowed IPs, never to the host's
// routes.
func ServerPrefixes() []netip.Prefix {
	return []netip.Prefix{netip.PrefixFrom(server4, 32), netip.PrefixFrom(server6, 128)}
}

// serverFor returns the server's address in the IP family of a device's address.
func serverFor(device netip.Addr) netip.Addr {
	if device.Is4() {
		return server4
	}
	return server6
}

type kind uint8

const (
	kindUnsupported kind = iota // the answer to a request with another protocol version
	kindPing                    // version is the client's Config version
	kindPong                    // version is the current Config version; body is the gateway's name
	kindFetch                   // position is the chunk's offset, see chainPosition; if it is 0, body is the Report
	kindChunk                   // carries the current version, the Config's size (in position) and the chunk (in body)
	kindPush                    // version is the current Config version, or 0 to request the Report
)

const (
	headerSize = 20

	// chunkSize keeps a chunk within the smallest MTU, 576 bytes (RFC 791), in both IP families.
	chunkSize = 576 - ipv6Header - udpHeader - headerSize

	// chainPosition is the position of the first byte of Config.Epochs. The positions below it are those of the encoded
	// Config.
	chainPosition = 1 << 30

	// MaxPacket is the size of the largest IP packet of the protocol, in bytes.
	MaxPacket = 1500
)

// message is the payload of a datagram. Padding may follow the body.
//
//	protocol (1) | kind (1) | id (4) | version (8) | position (4) | length of the body (2) | body
//
// Every version of the protocol begins with the same three fields.
type message struct {
	protocol uint8
	kind     kind
	id       uint32 // chosen by the client, echoed in the response
	version  uint64
	position uint32
	body     []byte
}

// parseMessage parses a message; the body aliases b. For another protocol version it parses only the first three
// fields.
func parseMessage(b []byte) (m message, ok bool) {
	if len(b) < 6 {
		return m, false
	}
	m = message{protocol: b[0], kind: kind(b[1]), id: be.Uint32(b[2:])}
	if m.protocol != Protocol {
		return m, true
	}
	if len(b) < headerSize || int(be.Uint16(b[18:])) > len(b)-headerSize {
		return m, false
	}
	m.version = be.Uint64(b[6:])
	m.position = be.Uint32(b[14:])
	m.body = b[headerSize:][:be.Uint16(b[18:])]
	return m, true
}

// appendPacket appends the message as an IP packet, padded to at least size bytes.
func (m message) appendPacket(b []byte, src, dst netip.Addr, size int) []byte {
	start := len(b)
	size = max(size, headersOf(src)+headerSize+len(m.body))
	b = append(b, make([]byte, size)...)
	payload := b[start+headersOf(src):]
	payload[0] = Protocol
	payload[1] = byte(m.kind)
	be.PutUint32(payload[2:], m.id)
	be.PutUint64(payload[6:], m.version)
	be.PutUint32(payload[14:], m.position)
	be.PutUint16(payload[18:], uint16(len(m.body)))
	copy(payload[headerSize:], m.body)
	putHeaders(b[start:], src, dst)
	return b
}

const (
	ipv4Header  = 20
	ipv6Header  = 40
	udpHeader   = 8
	protocolUDP = 17
	hopLimit    = 255 // proves that no router has forwarded the packet (RFC 5082)
)

// headersOf returns the size of the IP and UDP headers in the IP family of an address.
func headersOf(a netip.Addr) int {
	if a.Is4() {
		return ipv4Header + udpHeader
	}
	return ipv6Header + udpHeader
}

// addresses returns the source and the destination of an IP packet; both are zero if it has no IP header.
func addresses(packet []byte) (src, dst netip.Addr) {
	switch {
	case len(packet) >= ipv4Header && packet[0]>>4 == 4:
		return netip.AddrFrom4([4]byte(packet[12:])), netip.AddrFrom4([4]byte(packet[16:]))
	case len(packet) >= ipv6Header && packet[0]>>4 == 6:
		return netip.AddrFrom16([16]byte(packet[8:])), netip.AddrFrom16([16]byte(packet[24:]))
	}
	return src, dst
}

// parsePacket returns the message in a packet, and the packet's size. The caller must first call addresses to check
// that the packet has an IP header.
//
// The headers must look like those that putHeaders writes: no options, extension headers or fragments, and the maximum
// hop limit. Forwarding lowers the hop limit, so this check rejects packets from hosts behind the device, even if the
// device masquerades them. Checksums are ignored, because WireGuard has authenticated the packet.
func parsePacket(packet []byte) (m message, size int, ok bool) {
	header := ipv6Header
	if packet[0]>>4 == 4 {
		const fragmentBits = 0x3fff
		header = ipv4Header
		size = int(be.Uint16(packet[2:]))
		ok = packet[0]&0xf == ipv4Header/4 && be.Uint16(packet[6:])&fragmentBits == 0 && packet[8] == hopLimit &&
			packet[9] == protocolUDP
	} else {
		size = ipv6Header + int(be.Uint16(packet[4:]))
		ok = packet[6] == protocolUDP && packet[7] == hopLimit
	}
	if !ok || size < header+udpHeader || size > min(len(packet), MaxPacket) {
		return m, 0, false
	}
	udp := packet[header:size]
	if be.Uint16(udp) != Port || be.Uint16(udp[2:]) != Port || int(be.Uint16(udp[4:])) != len(udp) {
		return m, 0, false
	}
	m, ok = parseMessage(udp[udpHeader:])
	return m, size, ok
}

// putHeaders writes the IP and UDP headers (RFC 791, RFC 8200, RFC 768). packet must hold the payload, preceded by
// zeroed headers.
func putHeaders(packet []byte, src, dst netip.Addr) {
	udp := packet[headersOf(src)-udpHeader:]
	var both []byte // source and destination address
	if src.Is4() {
		const dontFragment = 0x40
		packet[0] = 4<<4 | ipv4Header/4
		packet[6] = dontFragment
		packet[8] = hopLimit
		packet[9] = protocolUDP
		be.PutUint16(packet[2:], uint16(len(packet)))
		both = packet[12:ipv4Header]
		*(*[4]byte)(both), *(*[4]byte)(both[4:]) = src.As4(), dst.As4()
		be.PutUint16(packet[10:], checksum(sum(packet[:ipv4Header])))
	} else {
		packet[0] = 6 << 4
		packet[6] = protocolUDP
		packet[7] = hopLimit
		be.PutUint16(packet[4:], uint16(len(udp)))
		both = packet[8:ipv6Header]
		*(*[16]byte)(both), *(*[16]byte)(both[16:]) = src.As16(), dst.As16()
	}
	be.PutUint16(udp, Port)
	be.PutUint16(udp[2:], Port)
	be.PutUint16(udp[4:], uint16(len(udp)))
	be.PutUint16(udp[6:], checksum(sum(both)+protocolUDP+uint32(len(udp))+sum(udp)))
}

// sum adds up b as 16-bit words.
func sum(b []byte) (s uint32) {
	for i, c := range b {
		s += uint32(c) << (8 * (1 - i%2))
	}
	return s
}

// checksum folds a sum into an internet checksum (RFC 1071). The result is never 0, because in UDP 0 means "no
// checksum".
func checksum(s uint32) uint16 {
	return ^uint16(s % 0xffff)
}

// Request is a client's request, as parsed by the gateway. It does not alias the packet.
type Request struct {
	Source netip.Addr // the caller must check that this is the device itself, not a host behind it
	Ping   bool       // false for a chunk request or another protocol version
	Has    uint64     // for a ping: the version that the client last fetched, or 0
	Report *Report    // nil if the request has no report

	kind   kind // kind of the response
	id     uint32
	offset uint32
	size   int // size of the IP packet in bytes
}

// ParseRequest parses an IP packet from a device. It returns false unless the packet is a well-formed request.
func ParseRequest(packet []byte) (Request, bool) {
	src, dst := addresses(packet)
	if dst != server4 && dst != server6 {
		return Request{}, false
	}
	m, size, ok := parsePacket(packet)
	r := Request{Source: src, id: m.id, size: size}
	switch {
	case !ok:
	case m.protocol != Protocol:
		r.kind = kindUnsupported
	case m.kind == kindPing:
		r.kind = kindPong
		r.Ping = true
		r.Has = m.version
	case m.kind != kindFetch:
		ok = false
	case m.position > 0:
		r.kind = kindChunk
		r.offset = m.position
	default:
		r.kind = kindChunk
		r.Report = new(Report)
		*r.Report, ok = parseReport(m.body)
	}
	return r, ok
}

// AppendAnswer appends the response to request r to b, as an IP packet. If there is no response, it returns b
// unchanged. gateway is this gateway's name, and config is the device's configuration.
func (r Request) AppendAnswer(b []byte, gateway string, config Encoded) []byte {
	m := message{kind: r.kind, id: r.id, version: config.version}
	size := 0
	switch r.kind {
	case kindPong:
		m.body = []byte(gateway[:min(len(gateway), maxName)])
		size = r.size
	case kindChunk:
		if config.data == nil {
			return b
		}
		m.position = uint32(len(config.data))
		rest := config.data[min(r.offset, m.position):] // the Config may have become shorter
		if r.offset >= chainPosition {
			rest = config.chain[min(r.offset-chainPosition, uint32(len(config.chain))):]
		}
		m.body = rest[:min(len(rest), chunkSize)]
	}
	return m.appendPacket(b, serverFor(r.Source), r.Source, size)
}

// Push returns an IP packet that announces the current Config version to the client with the given address. Version 0
// forces a fetch, which makes the client send its Report. The client acknowledges a push with a ping.
func Push(to netip.Addr, version uint64) []byte {
	return message{kind: kindPush, version: version}.appendPacket(nil, serverFor(to), to, 0)
}
