package offload

import (
	"encoding/binary"
	"net/netip"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/conntrack"
	"gatemesh/vpn/packet"
)

var (
	le = binary.LittleEndian
	be = binary.BigEndian
)

const (
	ethernetHeader = 14
	tcpHeader      = 20 // without options

	// Only segments with ACK and without SYN, FIN, RST and URG are offloaded.
	tcpACK      = 0x10
	tcpDecisive = 0x37 // all five flags

	dscpBits = 0xfc // of the traffic class; the rest is ECN

	transportMessage = 4 // the first four bytes of WireGuard's data messages, little-endian
)

// Offsets in the vnet header; see package packet.
const (
	vnetFlags          = 0
	vnetGSOType        = 1
	vnetHeaders        = 2
	vnetGSOSize        = 4
	vnetChecksumStart  = 6
	vnetChecksumOffset = 8

	frameHeaders = packet.VnetSize + ethernetHeader // what precedes the IP packet at a packet socket
)

// tuple is one direction of a flow. It is also the key of the eBPF maps.
type tuple struct {
	src, dst          [16]byte // an IPv4 address takes the first 4 bytes
	ports             [4]byte  // source and destination, as in the packet
	protocol, version uint16
}

func tupleOf(c conntrack.Tuple) tuple {
	t := tuple{protocol: uint16(c.Protocol), version: 6, src: c.Src.Addr().As16(), dst: c.Dst.Addr().As16()}
	if c.Src.Addr().Is4() {
		t.version = 4
		t.src, t.dst = [16]byte{}, [16]byte{}
		*(*[4]byte)(t.src[:]), *(*[4]byte)(t.dst[:]) = c.Src.Addr().As4(), c.Dst.Addr().As4()
	}
	be.PutUint16(t.ports[:], c.Src.Port())
	be.PutUint16(t.ports[2:], c.Dst.Port())
	return t
}

// tracked is the inverse of tupleOf.
func (t *tuple) tracked() conntrack.Tuple {
	src, dst := netip.AddrFrom16(t.src), netip.AddrFrom16(t.dst)
	if t.version == 4 {
		src, dst = netip.AddrFrom4([4]byte(t.src[:])), netip.AddrFrom4([4]byte(t.dst[:]))
	}
	return conntrack.Tuple{
		Protocol: uint8(t.protocol), Src: netip.AddrPortFrom(src, be.Uint16(t.ports[:])),
		Dst: netip.AddrPortFrom(dst, be.Uint16(t.ports[2:])),
	}
}

func (t tuple) reversed() tuple {
	t.src, t.dst = t.dst, t.src
	t.ports = [4]byte{t.ports[2], t.ports[3], t.ports[0], t.ports[1]}
	return t
}

// put writes the addresses and ports to an IP packet without options.
func (t *tuple) put(p []byte) {
	if t.version == 4 {
		*(*[4]byte)(p[12:]) = [4]byte(t.src[:])
		*(*[4]byte)(p[16:]) = [4]byte(t.dst[:])
		*(*[4]byte)(p[20:]) = t.ports
		return
	}
	*(*[16]byte)(p[8:]) = t.src
	*(*[16]byte)(p[24:]) = t.dst
	*(*[4]byte)(p[40:]) = t.ports
}

// addressSum returns the checksum of both addresses.
func (t *tuple) addressSum() uint16 { return packet.Sum(t.src[:], packet.Sum(t.dst[:], 0)) }

func (t *tuple) etherType() uint16 {
	if t.version == 4 {
		return unix.ETH_P_IP
	}
	return unix.ETH_P_IPV6
}

// checksumOffset returns the position of the checksum in the transport header.
func (t *tuple) checksumOffset() int {
	if t.protocol == packet.ProtocolTCP {
		return 16
	}
	return 6
}

// class holds the fields of an IP header that must not change during a lease: the hop limit in the low byte, and the
// DSCP in the high byte.
type class uint16

// header describes an ordinary TCP segment or UDP datagram.
type header struct {
	tuple
	class   class
	ip      int // length of the IP header
	headers int // length of the IP and transport headers
	length  int // of the packet, according to its IP header
}

// parse reads the headers at the start of p. It returns false for a packet that only the kernel may handle: one that
// has IP options, extension headers, inconsistent lengths, or TCP flags that change the connection, and for a fragment.
// The caller compares h.length with the bytes that it has. The function parseInKernel makes the same decisions.
func (h *header) parse(p []byte) bool {
	switch {
	case len(p) >= packet.IPv4Header && p[0] == 0x45 && be.Uint16(p[6:])&0x3fff == 0:
		h.tuple = tuple{protocol: uint16(p[9]), version: 4}
		*(*[4]byte)(h.src[:]), *(*[4]byte)(h.dst[:]) = [4]byte(p[12:]), [4]byte(p[16:])
		h.ip = packet.IPv4Header
		h.length = int(be.Uint16(p[2:]))
		h.class = class(p[1]&dscpBits)<<8 | class(p[8])
	case len(p) >= packet.IPv6Header && p[0]>>4 == 6:
		h.tuple = tuple{protocol: uint16(p[6]), version: 6, src: [16]byte(p[8:]), dst: [16]byte(p[24:])}
		h.ip = packet.IPv6Header
		h.length = packet.IPv6Header + int(be.Uint16(p[4:]))
		h.class = class(be.Uint16(p)>>4&dscpBits)<<8 | class(p[7])
	default:
		return false
	}
	switch t := p[h.ip:]; {
	case h.protocol == packet.ProtocolUDP && len(t) >= packet.UDPHeader:
		if int(be.Uint16(t[4:])) != h.length-h.ip || (h.version == 6 && be.Uint16(t[6:]) == 0) {
			return false
		}
		h.headers = h.ip + packet.UDPHeader
	case h.protocol == packet.ProtocolTCP && len(t) >= tcpHeader &&
		t[12]>>4 >= tcpHeader/4 && t[13]&tcpDecisive == tcpACK:
		h.headers = h.ip + int(t[12]>>4)*4
	default:
		return false
	}
	h.ports = [4]byte(p[h.ip:])
	return h.headers <= h.length
}

// intact verifies the checksums of packet p. If trusted is set, the transport checksum has been verified or is yet to
// be computed.
func (h *header) intact(p []byte, trusted bool) bool {
	if h.version == 4 && packet.Sum(p[:packet.IPv4Header], 0) != 0xffff {
		return false
	}
	if trusted || (h.protocol == packet.ProtocolUDP && be.Uint16(p[h.ip+6:]) == 0) {
		return true
	}
	addresses := 8
	if h.version == 6 {
		addresses = 32
	}
	return packet.Sum(p[h.ip-addresses:h.length], add(h.protocol, uint16(h.length-h.ip))) == 0xffff
}

// add is the addition of checksums (RFC 1071).
func add(a, b uint16) uint16 {
	sum := uint32(a) + uint32(b)
	return uint16(sum + sum>>16)
}

// translation is what forwarding does to the packets of one direction of an inner flow.
type translation struct {
	to               tuple
	addresses, ports uint16 // what the new addresses and ports add to a checksum
}

func newTranslation(from, to tuple) translation {
	return translation{
		to:        to,
		addresses: add(^from.addressSum(), to.addressSum()),
		ports:     add(^packet.Sum(from.ports[:], 0), packet.Sum(to.ports[:], 0)),
	}
}

// apply translates packet p and decrements its hop limit. partial says that the transport checksum covers only the
// pseudo header.
func (t *translation) apply(p []byte, h *header, partial bool) {
	t.to.put(p)
	if h.version == 4 {
		be.PutUint16(p[10:], ^add(^be.Uint16(p[10:]), t.addresses))
	}
	packet.DecrementTTL(p)
	field := p[h.ip+h.checksumOffset():]
	isUDP := h.protocol == packet.ProtocolUDP
	switch old := be.Uint16(field); {
	case partial:
		be.PutUint16(field, add(old, t.addresses))
	case old != 0 || !isUDP: // RFC 768: 0 is no checksum
		sum := ^add(^old, add(t.addresses, t.ports))
		if sum == 0 && isUDP {
			sum = 0xffff
		}
		be.PutUint16(field, sum)
	}
}

// frame is a packet that a ring has received.
type frame struct {
	header
	packet  []byte // the IP packet, without padding
	segment int    // payload size of the packets that the kernel has merged; 0: a single packet
	partial bool   // the transport checksum covers only the pseudo header
	foreign bool   // the vnet header describes a packet inside this one, as when a local guest sends through a tunnel
}

// parse reads a vnet header, an Ethernet header and an IP packet. It returns false if the packet is damaged or not
// ordinary.
func (f *frame) parse(b []byte) bool {
	if len(b) < frameHeaders || !f.header.parse(b[frameHeaders:]) || f.length > len(b)-frameHeaders {
		return false
	}
	f.packet = b[frameHeaders:][:f.length]
	f.segment = 0
	f.partial = b[vnetFlags]&unix.VIRTIO_NET_HDR_F_NEEDS_CSUM != 0
	trusted := f.partial || b[vnetFlags]&unix.VIRTIO_NET_HDR_F_DATA_VALID != 0
	f.foreign = f.partial &&
		(int(le.Uint16(b[vnetChecksumStart:])) != ethernetHeader+f.ip ||
			int(le.Uint16(b[vnetChecksumOffset:])) != f.checksumOffset())
	if kind := b[vnetGSOType] &^ unix.VIRTIO_NET_HDR_GSO_ECN; kind != unix.VIRTIO_NET_HDR_GSO_NONE {
		f.segment = int(le.Uint16(b[vnetGSOSize:]))
		f.foreign = f.foreign || kind != f.gsoType() || f.segment == 0 || !trusted
	}
	return f.intact(f.packet, trusted)
}

func (h *header) gsoType() byte {
	switch {
	case h.protocol == packet.ProtocolUDP:
		return unix.VIRTIO_NET_HDR_GSO_UDP_L4
	case h.version == 4:
		return unix.VIRTIO_NET_HDR_GSO_TCPV4
	}
	return unix.VIRTIO_NET_HDR_GSO_TCPV6
}

// asFromTUN returns the packet after a vnet header, as a TUN queue would deliver it. b is the argument of parse, and is
// overwritten.
func (f *frame) asFromTUN(b []byte) []byte {
	b = b[ethernetHeader:][:packet.VnetSize+f.length]
	clear(b[:packet.VnetSize])
	if f.partial {
		b[vnetFlags] = unix.VIRTIO_NET_HDR_F_NEEDS_CSUM
	}
	if f.segment > 0 {
		b[vnetGSOType] = f.gsoType()
	}
	le.PutUint16(b[vnetGSOSize:], uint16(f.segment))
	le.PutUint16(b[vnetChecksumStart:], uint16(f.ip))
	le.PutUint16(b[vnetChecksumOffset:], uint16(f.checksumOffset()))
	return b
}

// envelope holds the IP and UDP headers for the datagrams of an outer flow.
type envelope struct {
	headers [packet.IPv6Header + packet.UDPHeader]byte
	ip      uint8  // length of the IP header
	pseudo  uint16 // sum of the pseudo header without the length
}

// newEnvelope imitates a datagram that the kernel has sent. start is the first four bytes of that datagram.
func newEnvelope(t tuple, start [4]byte, c class) envelope {
	e := envelope{ip: packet.IPv6Header, pseudo: add(t.addressSum(), packet.ProtocolUDP)}
	copy(e.headers[:], start[:])
	if t.version == 4 {
		e.ip = packet.IPv4Header
		e.headers[8] = byte(c) // TTL
		e.headers[9] = packet.ProtocolUDP
	} else {
		e.headers[6] = packet.ProtocolUDP
		e.headers[7] = byte(c) // hop limit
	}
	t.put(e.headers[:])
	return e
}

// size returns the length of the IP packet for a message.
func (e *envelope) size(message []byte) int { return int(e.ip) + packet.UDPHeader + len(message) }

// wrap writes the packet for a message to p, whose length must be e.size(message). It leaves the UDP checksum partial.
// id is the IPv4 identification.
func (e *envelope) wrap(p, message []byte, id uint16) {
	ip := int(e.ip)
	copy(p[copy(p, e.headers[:ip+packet.UDPHeader]):], message)
	length := uint16(len(p) - ip)
	be.PutUint16(p[ip+4:], length)
	be.PutUint16(p[ip+6:], add(e.pseudo, length))
	if ip == packet.IPv6Header {
		be.PutUint16(p[4:], length)
		return
	}
	be.PutUint16(p[2:], uint16(len(p)))
	be.PutUint16(p[4:], id)
	be.PutUint16(p[10:], ^packet.Sum(p[:ip], 0))
}
