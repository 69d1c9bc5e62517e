package control

import "net/netip"

// Request is a client's request, as parsed by the gateway. It does not alias the packet.
type Request struct {
	Source netip.Addr // the caller must check that it is not the address of a host behind the device
	Ping   bool       // false for a chunk request or another protocol version
	Has    uint64     // for a ping: the version that the client last fetched, or 0
	Report *Report    // nil: none

	kind   kind // kind of the response
	id     uint32
	offset uint32
	size   int // of the IP packet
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

// AppendAnswer appends the response to r, if any, to b as an IP packet. gateway is this gateway's name, and config is the
// device's configuration.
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

// Push returns an IP packet that announces the current Config version to the client at address to. Version 0 forces a fetch,
// which makes the client send its Report. The client acknowledges a push with a ping.
func Push(to netip.Addr, version uint64) []byte {
	return message{kind: kindPush, version: version}.appendPacket(nil, serverFor(to), to, 0)
}
