// Package control implements the protocol with which a client fetches its configuration from the cluster: UDP datagrams inside
// the tunnel, sent to a fixed address that the serving gateway answers itself. See docs/client-protocol.md.
//
// WireGuard authenticates and encrypts the datagrams, and gateways drop packets that spoof the server's address. [Client] is the
// device's side; [Request] and [Encoded] are the gateway's. Both sides exchange whole IP packets.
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

// The server's addresses are link-local, so no pool or network can contain them. Hosts never autoconfigure an address in
// 169.254.255.0/24 (RFC 3927 §2.1).
var (
	server4 = netip.MustParseAddr("169.254.255.109")
	server6 = netip.MustParseAddr("fe80::6761:7465:6d65:7368")
)

// ServerAddrs returns the IPv4 and the IPv6 address of the server. They are the same in every cluster.
func ServerAddrs() [2]netip.Addr { return [2]netip.Addr{server4, server6} }

// ServerPrefixes returns ServerAddrs as prefixes. A client adds them to its peer's allowed IPs, never to the host's routes.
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
	kindPing                    // version: the client's current version
	kindPong                    // version: the current one; body: the gateway's name
	kindFetch                   // position: the offset of the wanted chunk; body: the Report, at offset 0
	kindChunk                   // version: the current one; position: the size of the Config; body: the chunk
	kindPush                    // version: the current one, or 0 to ask for the Report
)

const (
	headerSize = 20

	// chunkSize keeps a chunk within the smallest MTU, 576 bytes (RFC 791), in both IP families.
	chunkSize = 576 - ipv6Header - udpHeader - headerSize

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

// parseMessage parses a message; the body aliases b. For another protocol version it parses only the first three fields.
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
	m.version, m.position, m.body = be.Uint64(b[6:]), be.Uint32(b[14:]), b[headerSize:][:be.Uint16(b[18:])]
	return m, true
}

// appendPacket appends the message as an IP packet, padded to at least size bytes.
func (m message) appendPacket(b []byte, src, dst netip.Addr, size int) []byte {
	start := len(b)
	size = max(size, headersOf(src)+headerSize+len(m.body))
	b = append(b, make([]byte, size)...)
	payload := b[start+headersOf(src):]
	payload[0], payload[1] = Protocol, byte(m.kind)
	be.PutUint32(payload[2:], m.id)
	be.PutUint64(payload[6:], m.version)
	be.PutUint32(payload[14:], m.position)
	be.PutUint16(payload[18:], uint16(len(m.body)))
	copy(payload[headerSize:], m.body)
	putHeaders(b[start:], src, dst)
	return b
}
