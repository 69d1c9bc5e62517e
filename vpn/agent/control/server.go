package control

import "net/netip"

// Request is a client's request, as the gateway sees it. It does not refer to the packet.
type Request struct {
	Source netip.Addr // the caller must check that it is not the address of a host behind the device
	Ping   bool       // false: a request for a chunk, or one in another protocol version
	Has    uint64     // of a ping: the version that the client has fetched last; 0: none
	Report *Report    // nil: none

	kind   kind // of the answer
	id     uint32
	offset uint32
	size   int // of the IP packet
}

// ParseRequest reads an IP packet of a device. It returns false unless that is a well-formed request.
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
		r.kind, r.Ping, r.Has = kindPong, true, m.version
	case m.kind != kindFetch:
		ok = false
	case m.position > 0:
		r.kind, r.offset = kindChunk, m.position
	default:
		r.kind, r.Report = kindChunk, new(Report)
		*r.Report, ok = parseReport(m.body)
	}
	return r, ok
}

// AppendAnswer appends the IP packet that answers the request, if there is an answer. gateway is the name of the
// gateway, and config is the device's.
func (r Request) AppendAnswer(b []byte, gateway string, config Encoded) []byte {
	m, size := message{kind: r.kind, id: r.id, version: config.version}, 0
	switch r.kind {
	case kindPong:
		m.body, size = []byte(gateway[:min(len(gateway), maxName)]), r.size
	case kindChunk:
		if config.data == nil {
			return b
		}
		m.position = uint32(len(config.data))
		rest := config.data[min(r.offset, m.position):] // the Config may have become shorter
		m.body = rest[:min(len(rest), chunkSize)]
	}
	return m.appendPacket(b, serverFor(r.Source), r.Source, size)
}

// Push returns the IP packet that tells the client at an address the current version. With version 0 the client fetches
// its Config whichever version it has, and so sends its Report. The client acknowledges a push with a ping.
func Push(to netip.Addr, version uint64) []byte {
	return message{kind: kindPush, version: version}.appendPacket(nil, serverFor(to), to, 0)
}
