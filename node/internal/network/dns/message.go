package dns

import (
	"bytes"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

const (
	port        = 53
	headerSize  = 12
	maxDatagram = 1232 // largest message that is never fragmented, in bytes
	ttl         = 5    // seconds; short, because devices get renamed and gateways fail
	soaMailbox  = "."
	responseBit = 0x80 // in the third byte of a message
)

// parsedTypes are the types of record that this package reads, and those whose data may contain compressed names (RFC
// 3597, section 4).
var parsedTypes = []uint16{
	dns.TypeA, dns.TypeAAAA, dns.TypeTXT, dns.TypeOPT, dns.TypeTSIG,
	dns.TypeNS, dns.TypeMD, dns.TypeMF, dns.TypeCNAME, dns.TypeSOA, dns.TypeMB, dns.TypeMG, dns.TypeMR, dns.TypePTR,
	dns.TypeMINFO, dns.TypeMX, dns.TypeRP, dns.TypeAFSDB, dns.TypeRT, dns.TypeSIG, dns.TypePX, dns.TypeNXT,
	dns.TypeNAPTR, dns.TypeSRV, dns.TypeKX, dns.TypeDNAME,
}

// All other records pass as opaque data, because parsing and packing them again would reject or change some. The
// library has one table of types for the whole program, in which only this package uses it.
func init() {
	maps.DeleteFunc(dns.TypeToRR, func(kind uint16, _ func() dns.RR) bool {
		return !slices.Contains(parsedTypes, kind)
	})
}

// request is a parsed query that must be answered.
type request struct {
	dns.Msg
	name  string   // question name
	kind  uint16   // question type
	edns  *dns.OPT // nil: none
	fault int      // rcode with which to reject it; 0: none

	update []byte // the whole message if it is an update of the PTR record of name, which only the inside server takes
}

// parse parses a query. It returns nil for responses and for messages shorter than a header, which get no answer. It
// does not retain b.
func parse(b []byte) *request {
	if len(b) < headerSize || b[2]&responseBit != 0 {
		return nil
	}
	r := new(request)
	_ = r.Unpack(b[:headerSize]) // a header alone always unpacks
	switch {
	case r.Opcode == dns.OpcodeUpdate:
		r.fault = dns.RcodeNotImplemented
		r.parseUpdate(b)
	case r.Opcode != dns.OpcodeQuery:
		r.fault = dns.RcodeNotImplemented
	case len(b) > maxDatagram, !isPlainQuery(b), r.Unpack(b) != nil, !r.hasQuestion():
		r.Question = nil
		r.fault = dns.RcodeFormatError
	default:
		r.name = strings.ToLower(r.Question[0].Name)
		r.kind = r.Question[0].Qtype
		r.edns = r.IsEdns0()
		if r.edns != nil && r.edns.Version() != 0 {
			r.fault = dns.RcodeBadVers
		} else if r.Question[0].Qclass != dns.ClassINET || r.kind == dns.TypeAXFR || r.kind == dns.TypeIXFR {
			r.fault = dns.RcodeRefused
		}
	}
	return r
}

// isPlainQuery reports whether the message b, which has at least a header, declares one question and no record except
// that of EDNS (RFC 6891, section 6.1.2). No other record of a query is ever parsed.
func isPlainQuery(b []byte) bool {
	if counts := [8]byte(b[4:]); counts != [8]byte{1: 1, 7: 1} {
		return counts == [8]byte{1: 1}
	}
	_, end, err := dns.UnpackDomainName(b, headerSize)
	end += 4 // type and class
	return err == nil && end <= len(b) && bytes.HasPrefix(b[end:], []byte{0, 0, byte(dns.TypeOPT)})
}

// hasQuestion reports whether the request has one complete question. The check is needed because Unpack accepts a
// message that is cut off within its question.
func (r *request) hasQuestion() bool { return len(r.Question) == 1 && r.Question[0].Qclass != 0 }

// reply returns a response without records. It preserves the question's case, which resolvers check to detect forgery.
func (r *request) reply(code int) *dns.Msg {
	m := new(dns.Msg).SetRcode(&r.Msg, code)
	m.Compress = true
	if r.edns != nil {
		m.SetEdns0(maxDatagram, r.edns.Do())
	}
	return m
}

// authoritative returns the answer for a name in the given zone. The caller must pass all records of that name. If
// there are no records, the answer is NXDOMAIN.
func (r *request) authoritative(zone string, records []dns.RR) *dns.Msg {
	m := r.reply(dns.RcodeSuccess)
	m.Authoritative = true
	if len(records) == 0 {
		m.Rcode = dns.RcodeNameError
	}
	for _, rr := range records {
		if r.kind == rr.Header().Rrtype || r.kind == dns.TypeANY {
			m.Answer = append(m.Answer, rr)
		}
	}
	if len(m.Answer) == 0 {
		m.Ns = []dns.RR{soa(zone)} // negative caching TTL, RFC 2308
	}
	return m
}

// owner returns a record header for the queried name.
func (r *request) owner(kind uint16) dns.RR_Header { return headerOf(r.Question[0].Name, kind) }

func headerOf(name string, kind uint16) dns.RR_Header {
	return dns.RR_Header{Name: name, Rrtype: kind, Class: dns.ClassINET, Ttl: ttl}
}

// addressRecords returns A and AAAA records.
func addressRecords(name string, addresses []netip.Addr) []dns.RR {
	records := make([]dns.RR, len(addresses))
	for i, a := range addresses {
		if a.Is4() {
			records[i] = &dns.A{Hdr: headerOf(name, dns.TypeA), A: a.AsSlice()}
		} else {
			records[i] = &dns.AAAA{Hdr: headerOf(name, dns.TypeAAAA), AAAA: a.AsSlice()}
		}
	}
	return records
}

// soa returns a minimal SOA record. Its serial and intervals are unused, because there are no zone transfers.
func soa(zone string) dns.RR {
	return &dns.SOA{
		Hdr: headerOf(zone, dns.TypeSOA), Ns: zone, Mbox: soaMailbox, Serial: 1, Refresh: 3600, Retry: 600,
		Expire: 86400, Minttl: ttl,
	}
}

// datagramSize returns the largest UDP response that the sender accepts, in bytes.
func (r *request) datagramSize() int {
	if r.edns == nil {
		return dns.MinMsgSize
	}
	return min(max(int(r.edns.UDPSize()), dns.MinMsgSize), maxDatagram)
}

// pack encodes m in at most limit bytes; limit must fit a header. If m is too long, pack drops the records and sets the
// TC bit.
func pack(m *dns.Msg, limit int) []byte {
	b, err := m.Pack()
	if err == nil && len(b) <= limit {
		return b
	}
	short := dns.Msg{MsgHdr: m.MsgHdr, Question: m.Question}
	short.Truncated = err == nil
	if err != nil {
		short.Rcode = dns.RcodeServerFailure
	}
	if edns := m.IsEdns0(); edns != nil {
		short.Extra = []dns.RR{edns}
	}
	if b, err = short.Pack(); err != nil || len(b) > limit { // the question had a compressed name
		short.Question, short.Extra = nil, nil
		short.Rcode = dns.RcodeFormatError
		b, _ = short.Pack() // a header alone always packs
	}
	return b
}

// within reports whether name is domain or one of its subdomains.
func within(name, domain string) bool {
	return domain == "." || (strings.HasSuffix(name, domain) && dns.IsSubDomain(domain, name))
}

const hopLimit = 64

// datagram is a UDP packet.
type datagram struct {
	from, to netip.AddrPort
	payload  []byte
}

// parsePacket returns the protocol of an IP packet and, for UDP, the datagram. The protocol is 0 for malformed packets
// and for fragments; a query fits any MTU, so it is never fragmented. Checksums are not verified, because WireGuard has
// authenticated the packet.
func parsePacket(b []byte) (protocol tcpip.TransportProtocolNumber, d datagram) {
	var ip header.Network
	switch v4, v6 := header.IPv4(b), header.IPv6(b); {
	case v4.IsValid(len(b)) && !v4.More() && v4.FragmentOffset() == 0:
		ip = v4
	case v6.IsValid(len(b)):
		ip = v6
	default:
		return 0, d
	}
	if ip.TransportProtocol() != header.UDPProtocolNumber {
		return ip.TransportProtocol(), d
	}
	udp := header.UDP(ip.Payload())
	if len(udp) < header.UDPMinimumSize || udp.Length() < header.UDPMinimumSize || int(udp.Length()) > len(udp) {
		return 0, d
	}
	return header.UDPProtocolNumber, datagram{
		from:    netip.AddrPortFrom(fromStack(ip.SourceAddress()), udp.SourcePort()),
		to:      netip.AddrPortFrom(fromStack(ip.DestinationAddress()), udp.DestinationPort()),
		payload: udp[header.UDPMinimumSize:udp.Length()],
	}
}

func fromStack(a tcpip.Address) netip.Addr {
	if a.Len() == header.IPv4AddressSize {
		return netip.AddrFrom4(a.As4())
	}
	return netip.AddrFrom16(a.As16())
}

func toStack(a netip.Addr) tcpip.Address {
	if a.Is4() {
		return tcpip.AddrFrom4(a.As4())
	}
	return tcpip.AddrFrom16(a.As16())
}

// appendTo appends the IP packet.
func (d datagram) appendTo(b []byte) []byte {
	src, dst := toStack(d.from.Addr()), toStack(d.to.Addr())
	length := uint16(header.UDPMinimumSize + len(d.payload))
	b = slices.Grow(b, header.IPv6MinimumSize+int(length))
	add := func(n int) []byte {
		b = append(b, make([]byte, n)...)
		return b[len(b)-n:]
	}
	if d.from.Addr().Is4() {
		ip := header.IPv4(add(header.IPv4MinimumSize))
		ip.Encode(&header.IPv4Fields{
			TotalLength: header.IPv4MinimumSize + length, Flags: header.IPv4FlagDontFragment, TTL: hopLimit,
			Protocol: uint8(header.UDPProtocolNumber), SrcAddr: src, DstAddr: dst,
		})
		ip.SetChecksum(^ip.CalculateChecksum())
	} else {
		header.IPv6(add(header.IPv6MinimumSize)).Encode(&header.IPv6Fields{
			PayloadLength: length, TransportProtocol: header.UDPProtocolNumber, HopLimit: hopLimit, SrcAddr: src,
			DstAddr: dst,
		})
	}
	udp := header.UDP(add(header.UDPMinimumSize))
	udp.Encode(&header.UDPFields{SrcPort: d.from.Port(), DstPort: d.to.Port(), Length: length})
	sum := udp.CalculateChecksum(checksum.Checksum(d.payload,
		header.PseudoHeaderChecksum(header.UDPProtocolNumber, src, dst, length)))
	if sum != 0xffff { // 0 would mean no checksum
		sum = ^sum
	}
	udp.SetChecksum(sum)
	return append(b, d.payload...)
}
