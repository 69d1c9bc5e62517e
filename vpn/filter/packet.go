package filter

import (
	"encoding/binary"
	"net/netip"
)

var be = binary.BigEndian

// Packet holds the fields of an IP packet that the filter needs. It is comparable: equal Packets get the same verdict.
type Packet struct {
	Src, Dst         netip.Addr
	SrcPort, DstPort uint16 // 0 unless TCP or UDP
	Protocol         uint8
	SYN              bool // the TCP SYN flag is set, with or without ACK

	kind  kind
	flags uint8
	echo  uint16 // identifier of an ICMP echo, or of a quoted echo
	quote quote
}

// kind classifies a packet by the ways in which it can pass.
type kind uint8

const (
	opening    kind = iota // a bare SYN or an echo request: never a reply
	mayBeReply             // any other packet with ports or an echo ID, and each packet of a protocol without ports
	otherICMP              // ICMP that is neither a request nor a reply
	icmpError              // quotes a packet that the error's destination has sent
	fragment               // any fragment but the first
	opaque                 // the ports cannot be trusted
	// the destination cannot be trusted, or the packet is ICMP that changes how a host sends, such as a redirect
	untrusted
)

// Flags of a Packet.
const (
	firstFragment = 1 << iota
	closing       // TCP with FIN or RST
)

// quote is the packet inside an ICMP error. Its source is the error's destination.
type quote struct {
	dst              [16]byte
	srcPort, dstPort uint16
	protocol         uint8
	kind             kind
}

const (
	ipv4Header = 20
	ipv6Header = 40
	tcpHeader  = 20
	// header size of UDP and ICMP; also the number of payload bytes that an ICMP error must quote (RFC 792)
	minHeader = 8

	tcpFIN = 0x01
	tcpSYN = 0x02
	tcpRST = 0x04
	tcpACK = 0x10

	// Next headers of IPv6 (RFC 8200 §4).
	hopByHop           = 0
	routingHeader      = 43
	fragmentHeader     = 44
	icmpv6             = 58
	destinationOptions = 60

	maxExtensions = 4 // hop-by-hop options, destination options twice, fragment
)

// Parse fills p from the IP packet at the start of b and returns its length without padding. It returns 0 if the packet
// is malformed or has IPv4-mapped addresses, which could be mistaken for IPv4 addresses.
func (p *Packet) Parse(b []byte) int {
	*p = Packet{}
	var n int
	var payload []byte
	switch {
	case len(b) >= ipv4Header && b[0]>>4 == 4:
		n = int(be.Uint16(b[2:]))
		if n < ipv4Header || n > len(b) {
			return 0
		}
		p.Src, p.Dst = netip.AddrFrom4([4]byte(b[12:])), netip.AddrFrom4([4]byte(b[16:]))
		payload = p.parseIPv4(b[:n])
	case len(b) >= ipv6Header && b[0]>>4 == 6:
		p.Src, p.Dst = netip.AddrFrom16([16]byte(b[8:])), netip.AddrFrom16([16]byte(b[24:]))
		n = ipv6Header + int(be.Uint16(b[4:]))
		if n > len(b) || p.Src.Is4In6() || p.Dst.Is4In6() {
			return 0
		}
		payload = p.parseIPv6(b[:n])
	default:
		return 0
	}
	switch {
	case p.kind != opening: // the IP header has already determined the kind
	case p.Protocol == TCP && len(payload) >= tcpHeader:
		p.parseTCP(payload)
	case p.Protocol == TCP:
		p.kind = opaque
	default:
		p.parseTransport(payload)
		if p.kind == icmpError {
			p.parseQuote(payload[minHeader:])
		}
	}
	return n
}

// parseIPv4 returns what follows the header.
func (p *Packet) parseIPv4(b []byte) []byte {
	p.Protocol = b[9]
	n := int(b[0]&0xf) * 4
	if n != ipv4Header && (n < ipv4Header || n > len(b) || !harmlessOptions(b[ipv4Header:n])) {
		p.kind = untrusted
		return nil
	}
	if field := be.Uint16(b[6:]); field&0x3fff != 0 {
		p.setFragment(field & 0x1fff)
	}
	return b[n:]
}

// harmlessOptions reports whether IPv4 options are well-formed and have no source route (RFC 791 §3.1).
func harmlessOptions(b []byte) bool {
	const (
		end         = 0
		nop         = 1
		looseRoute  = 131
		strictRoute = 137
	)
	for len(b) > 0 && b[0] != end {
		switch {
		case b[0] == nop:
			b = b[1:]
		case b[0] == looseRoute || b[0] == strictRoute || len(b) < 2 || b[1] < 2 || int(b[1]) > len(b):
			return false
		default:
			b = b[b[1]:]
		}
	}
	return true
}

// parseIPv6 returns what follows the extension headers.
func (p *Packet) parseIPv6(b []byte) []byte {
	next, b := b[6], b[ipv6Header:]
	for i := 0; next == hopByHop || next == destinationOptions || next == fragmentHeader || next == routingHeader; i++ {
		n := 8
		if len(b) >= n && next != fragmentHeader {
			n += 8 * int(b[1])
		}
		// What follows a fragment header can be overwritten by another fragment, so the chain must end there.
		if n > len(b) || next == routingHeader || i == maxExtensions ||
			p.flags&firstFragment != 0 || p.kind != opening {
			p.kind = untrusted
			return nil
		}
		if next == fragmentHeader {
			p.setFragment(be.Uint16(b[2:]) >> 3)
		}
		next, b = b[0], b[n:]
	}
	p.Protocol = next
	switch next {
	case icmpv6:
		p.Protocol = ICMP
	case ICMP: // ICMPv4 inside IPv6
		p.kind = opaque
	}
	return b
}

// setFragment classifies a fragment by its offset, in units of 8 bytes.
func (p *Packet) setFragment(offset uint16) {
	switch offset {
	case 0:
		p.flags |= firstFragment
	case 1: // this fragment would overwrite the TCP flags (RFC 1858 §3.2)
		p.kind = opaque
	default:
		p.kind = fragment
	}
}

func (p *Packet) parseTCP(b []byte) {
	p.SrcPort, p.DstPort = be.Uint16(b), be.Uint16(b[2:])
	flags := b[13]
	p.SYN = flags&tcpSYN != 0
	if !p.SYN || flags&(tcpACK|tcpFIN|tcpRST) == tcpACK {
		p.kind = mayBeReply
	}
	if flags&(tcpFIN|tcpRST) != 0 {
		p.flags |= closing
	}
}

// parseTransport parses the first 8 bytes of the transport header.
func (p *Packet) parseTransport(b []byte) {
	switch {
	case !hasPorts(p.Protocol) && p.Protocol != ICMP:
		p.kind = mayBeReply
	case len(b) < minHeader:
		p.kind = opaque
	case p.Protocol != ICMP:
		p.kind = mayBeReply
		p.SrcPort, p.DstPort = be.Uint16(b), be.Uint16(b[2:])
	default:
		p.kind = icmpKind(b[0], p.Src.Is4())
		if p.kind <= mayBeReply {
			p.echo = be.Uint16(b[4:])
		}
	}
}

func hasPorts(protocol uint8) bool { return protocol == TCP || protocol == UDP }

// icmpKind returns the kind for an ICMP (RFC 792) or ICMPv6 (RFC 4443) type.
func icmpKind(typ uint8, is4 bool) kind {
	switch {
	case is4 && typ == 8, !is4 && typ == 128:
		return opening
	case is4 && typ == 0, !is4 && typ == 129:
		return mayBeReply
	case is4 && (typ == 3 || typ == 11 || typ == 12), !is4 && typ < 128:
		return icmpError
	case is4 && (typ == 4 || typ == 5), !is4 && typ == 137: // source quench (RFC 6633), redirect
		return untrusted
	}
	return otherICMP
}

// parseQuote parses the packet quoted in an ICMP error. The error is classified as untrusted unless the quote
// identifies a flow sent by the error's destination.
func (p *Packet) parseQuote(b []byte) {
	p.kind = untrusted
	var q Packet
	switch {
	case p.flags&firstFragment != 0: // another fragment could overwrite the quote
		return
	case p.Src.Is4() && len(b) >= ipv4Header && b[0]>>4 == 4:
		q.Src, q.Dst = netip.AddrFrom4([4]byte(b[12:])), netip.AddrFrom4([4]byte(b[16:]))
		b = q.parseIPv4(b)
	case p.Src.Is6() && len(b) >= ipv6Header && b[0]>>4 == 6:
		q.Src, q.Dst = netip.AddrFrom16([16]byte(b[8:])), netip.AddrFrom16([16]byte(b[24:]))
		b = q.parseIPv6(b)
	}
	if q.Src != p.Dst || q.Dst.Is4In6() {
		return
	}
	if q.kind == opening {
		q.parseTransport(b)
	}
	if q.kind <= mayBeReply {
		p.kind = icmpError
		p.echo = q.echo
		p.quote = quote{dst: q.Dst.As16(), srcPort: q.SrcPort, dstPort: q.DstPort, protocol: q.Protocol, kind: q.kind}
	}
}

// About returns the destination of the packet that an ICMP error quotes. It returns false if p is not an ICMP error. If
// a device sent the error, the caller must check that both the returned address and the error's source belong to that
// device.
func (p *Packet) About() (netip.Addr, bool) {
	if p.kind != icmpError {
		return netip.Addr{}, false
	}
	return netip.AddrFrom16(p.quote.dst).Unmap(), true
}

// Starts reports whether a packet depends on no earlier packet of its flow: it is a SYN without ACK, an echo request,
// or a DNS query by UDP.
func (p *Packet) Starts() bool {
	return p.kind == opening || (p.Protocol == UDP && p.DstPort == dnsPort)
}

// Closes reports whether a packet is a TCP segment with FIN or RST.
func (p *Packet) Closes() bool { return p.flags&closing != 0 }

// IsFragment reports whether the packet is any fragment of a datagram, the first included.
func (p *Packet) IsFragment() bool { return p.kind == fragment || p.flags&firstFragment != 0 }

// Quoted returns the packet that an ICMP error quotes.
func (p *Packet) Quoted() Packet {
	dst, _ := p.About()
	q := &p.quote
	return Packet{
		Src: p.Dst, Dst: dst, SrcPort: q.srcPort, DstPort: q.dstPort, Protocol: q.protocol, kind: q.kind, echo: p.echo,
	}
}

// ports returns the destination ports to look up in the rules, for the packet's direction and for the reverse
// direction.
func (p *Packet) ports() (forth, back port) {
	switch p.kind {
	case opening, mayBeReply:
		return port(p.DstPort), port(p.SrcPort)
	case fragment:
		return somePort, somePort
	case otherICMP, icmpError:
		return notEcho, notEcho
	}
	return everyPort, everyPort
}
