package packet

// Splitter segments a super-packet read from a queue (GSO) and computes all checksums, as the kernel would
// (tcp_gso_segment, __udp_gso_segment, inet_gso_segment). It retains the packet until the next Begin.
type Splitter struct {
	packet   []byte   // the headers, or the whole of a single packet
	payload  []byte   // the payload that follows
	more     [][]byte // further pieces of the payload
	left     int      // payload bytes not yet emitted
	protocol byte     // 0 for a single packet
	ip       int      // length of the IP header with its extensions
	headers  int      // length of all headers
	gso      int      // payload size of each packet except the last
	done     int      // payload bytes emitted; -1 when finished
	id       uint16
	seq      uint32
	pseudo   uint64 // sum of the pseudo header without the length
}

// Begin starts splitting b, a vnet header followed by a packet. It may modify b.
func (s *Splitter) Begin(b []byte) error {
	*s = Splitter{done: -1}
	if len(b) < VnetSize+IPv4Header {
		return errVnet
	}
	h := parseVnet(b)
	p := b[VnetSize:]
	field := int(h.checksumStart) + int(h.checksumOff)
	if h.gsoType == gsoNone {
		if h.flags&vnetNeedsChecksum != 0 {
			if int(h.checksumStart) < IPv4Header || field+2 > len(p) {
				return errVnet
			}
			finishChecksum(p[h.checksumStart:], int(h.checksumOff), 0)
		}
		s.packet = p
		s.done = 0
		return nil
	}
	return s.super(h, p)
}

// Count returns the number of packets that the packet of the last Begin is split into.
func (s *Splitter) Count() int {
	if s.protocol == 0 {
		return 1
	}
	return max(1, (len(s.packet)-s.headers+s.gso-1)/s.gso)
}

// IsTCP reports whether the packet of the last Begin is a TCP super-packet.
func (s *Splitter) IsTCP() bool { return s.protocol == ProtocolTCP }

// finishChecksum replaces the pseudo header sum at b[field:] with the final checksum. The rest argument is the sum of
// the data that follows b in the packet.
func finishChecksum(b []byte, field int, rest uint64) {
	c := ^fold(sum(b, rest))
	if c == 0 && field == udpChecksum {
		c = 1<<16 - 1 // RFC 768: 0 is no checksum
	}
	le.PutUint16(b[field:], c)
}

// super starts splitting the super-packet p, after checking that p matches its vnet header.
func (s *Splitter) super(h vnetHeader, p []byte) error {
	version := p[0] >> 4
	t := h.gsoType &^ gsoECN
	ip := int(h.checksumStart)
	switch {
	case version == 4 && (t == gsoTCP4 || t == gsoUDP) && ip == int(p[0]&15)*4 && ip >= IPv4Header:
	case version == 6 && (t == gsoTCP6 || t == gsoUDP) && ip >= IPv6Header && len(p) >= ip:
	default:
		return errVnet
	}
	var checksumOffset int
	if t == gsoUDP {
		s.protocol = ProtocolUDP
		s.headers = ip + UDPHeader
		checksumOffset = udpChecksum
	} else {
		if len(p) < ip+tcpHeader {
			return errVnet
		}
		// Ignore h.headers: for forwarded packets the kernel sets it to the length of the whole first packet.
		s.headers = ip + int(p[ip+12]>>4)*4
		s.protocol = ProtocolTCP
		checksumOffset = tcpChecksum
		if s.headers < ip+tcpHeader {
			return errVnet
		}
	}
	if int(h.checksumOff) != checksumOffset || h.gsoSize == 0 || len(p) <= s.headers || len(p) > 1<<16-1 {
		return errVnet
	}
	s.payload = p[s.headers:]
	s.left = len(s.payload)
	s.start(p[:s.headers], ip, int(h.gsoSize))
	return nil
}

// BeginTCP starts splitting a TCP packet that the userspace stack has built. The packet has size bytes, which are the
// concatenation of pieces, and may have no payload. headers is scratch space with the length of the packet's headers.
func (s *Splitter) BeginTCP(pieces [][]byte, size int, headers []byte, ip, mss int) {
	*s = Splitter{more: pieces, left: size, protocol: ProtocolTCP, headers: len(headers)}
	s.take(headers)
	s.start(headers, ip, mss)
}

// start reads the fields that differ between the packets from the super-packet's headers.
func (s *Splitter) start(headers []byte, ip, gso int) {
	s.packet = headers
	s.ip = ip
	s.gso = gso
	s.done = 0
	s.id = be.Uint16(headers[4:])
	if s.protocol == ProtocolTCP {
		s.seq = be.Uint32(headers[ip+4:])
	}
	s.pseudo = pseudoSum(addressesOf(headers), s.protocol, 0)
}

// addressesOf returns the source and destination address of an IP header.
func addressesOf(p []byte) []byte {
	if p[0]>>4 == 4 {
		return p[12:20]
	}
	return p[8:40]
}

// take fills b with the next bytes of the payload and returns their sum.
func (s *Splitter) take(b []byte) uint64 {
	s.left -= len(b)
	if len(b) <= len(s.payload) {
		from := s.payload[:len(b)]
		s.payload = s.payload[len(b):]
		return copySum(b, from)
	}
	for rest := b; len(rest) > 0; {
		if len(s.payload) == 0 {
			s.payload, s.more = s.more[0], s.more[1:]
		}
		n := copy(rest, s.payload)
		rest, s.payload = rest[n:], s.payload[n:]
	}
	return sum(b, 0)
}

// Size returns the length of the next packet, or 0 if none is left.
func (s *Splitter) Size() int {
	switch {
	case s.done < 0:
		return 0
	case s.protocol == 0:
		return len(s.packet)
	}
	return s.headers + min(s.gso, s.left)
}

// Next writes the next packet to b, whose length must be Size.
func (s *Splitter) Next(b []byte) {
	if s.protocol == 0 {
		copy(b, s.packet)
		s.done = -1
		return
	}
	copy(b, s.packet)
	rest := s.take(b[s.headers:])
	last := s.left == 0
	if b[0]>>4 == 4 {
		be.PutUint16(b[2:], uint16(len(b)))
		be.PutUint16(b[4:], s.id)
		le.PutUint16(b[10:], 0)
		le.PutUint16(b[10:], ^fold(sum(b[:s.ip], 0)))
	} else {
		be.PutUint16(b[4:], uint16(len(b)-IPv6Header))
	}
	t := b[s.ip:]
	field := udpChecksum
	if s.protocol == ProtocolTCP {
		field = tcpChecksum
		be.PutUint32(t[4:], s.seq+uint32(s.done))
		if !last {
			t[13] &^= tcpFIN | tcpPSH
		}
		if s.done > 0 {
			t[13] &^= tcpCWR
		}
	} else {
		be.PutUint16(t[4:], uint16(len(t)))
	}
	le.PutUint16(t[field:], fold(s.pseudo+uint64(be16(len(t)))))
	finishChecksum(b[s.ip:s.headers], field, rest)
	s.id++
	s.done += len(b) - s.headers
	if last {
		s.done = -1
	}
}

// be16 byte-swaps n, because the sum function works on little-endian words.
func be16(n int) uint16 { return uint16(n)<<8 | uint16(n)>>8 }

// Coalescer merges a batch of packets into super-packets (GRO) without copying: it builds headers and lists of payload
// slices. It merges a packet only if the kernel's segmentation restores it exactly, with two exceptions:
//
//   - IPv4 packets with DF that all have the same identification come out with ascending IDs. Receivers must not depend
//     on the ID (RFC 6864 §4.1).
//   - The checksums of TCP and UDP are recomputed without being verified, as in the Linux kernel's WireGuard. The
//     packet is authentic, so only errors from the device's own network are hidden.
//
// Packets of a flow stay in order.
type Coalescer struct {
	UDP bool // merge UDP too, not only TCP

	supers []Super
	n      int // number of elements of supers in use
	latest [flowSlots]uint16
}

// MaxSegments is the maximum number of packets in a super-packet.
const MaxSegments = 64

const flowSlots = 64

// Super is a super-packet being built, or a single packet that cannot be merged.
type Super struct {
	pieces   [][]byte // the first piece includes the headers
	protocol byte     // 0 if no further packet can be merged
	ip       int      // length of the IP header
	headers  int      // length of all headers
	gso      int      // payload size of each packet except the last
	size     int      // total length
	seq      uint32   // TCP sequence number expected next
	id       uint16   // IPv4 ID of the last packet
	fixedID  bool     // all packets have the same IPv4 ID
	push     bool     // the last packet has PSH
}

// Add adds a packet. The caller must not modify the packet until Reset is called.
func (c *Coalescer) Add(p []byte) {
	var in Super
	if !in.describe(p) || (in.protocol == ProtocolUDP && !c.UDP) {
		// p cannot be merged. Later packets of its flow must not overtake it.
		if in.ip > 0 {
			c.latest[flowSlot(p, in.ip)] = 0
		} else {
			clear(c.latest[:])
		}
		c.put(&Super{}, p)
		return
	}
	latest := &c.latest[flowSlot(p, in.ip)]
	if i := int(*latest); i > 0 && c.supers[i-1].join(&in, p) {
		return
	}
	c.put(&in, p)
	*latest = uint16(c.n)
}

// put starts a new super-packet with p.
func (c *Coalescer) put(in *Super, p []byte) {
	if c.n == len(c.supers) {
		c.supers = append(c.supers, Super{})
	}
	s := &c.supers[c.n]
	in.pieces = append(s.pieces[:0], p)
	*s = *in
	c.n++
}

// Supers returns what the added packets were merged into. The result is valid until Reset.
func (c *Coalescer) Supers() []Super { return c.supers[:c.n] }

// Reset forgets all packets.
func (c *Coalescer) Reset() {
	for i := range c.supers[:c.n] {
		clear(c.supers[i].pieces)
	}
	c.n = 0
	clear(c.latest[:])
}

// flowSlot hashes p's flow to an index into Coalescer.latest. Collisions only reduce merging.
func flowSlot(p []byte, ip int) uint64 {
	h := le.Uint64(p[ip-8:]) ^ uint64(le.Uint32(p[ip:]))<<16
	if ip == IPv6Header {
		h ^= le.Uint64(p[16:])
	}
	return h * 0x9e3779b97f4a7c15 >> (64 - 6)
}

// describe parses p into s and reports whether p can be merged. Even if p cannot be merged, describe sets s.ip if the
// ports may directly follow the IP header, so that the caller can still identify p's flow.
func (s *Super) describe(p []byte) bool {
	switch {
	case len(p) < IPv4Header+UDPHeader:
		return false
	case p[0] == 0x45 && p[6]&0x3f == 0 && p[7] == 0: // no options, no fragment
		s.ip = IPv4Header
		s.protocol = p[9]
		s.id = be.Uint16(p[4:])
		// Require a clear reserved bit and a valid header checksum: merging would hide a bad checksum.
		if int(be.Uint16(p[2:])) != len(p) || p[6]&^0x40 != 0 || fold(sum(p[:IPv4Header], 0)) != 1<<16-1 {
			return false
		}
	case p[0]>>4 == 6 && len(p) >= IPv6Header+UDPHeader && (p[6] == ProtocolTCP || p[6] == ProtocolUDP) &&
		int(be.Uint16(p[4:])) == len(p)-IPv6Header:
		s.ip = IPv6Header
		s.protocol = p[6]
	default:
		return false
	}
	switch s.protocol {
	case ProtocolTCP:
		if len(p) < s.ip+tcpHeader {
			return false
		}
		t := p[s.ip:]
		flags := t[13]
		s.headers = s.ip + int(t[12]>>4)*4
		s.push = flags&tcpPSH != 0
		s.seq = be.Uint32(t[4:])
		if s.headers < s.ip+tcpHeader || flags&^(tcpPSH|tcpECE) != tcpACK {
			return false
		}
	case ProtocolUDP:
		s.headers = s.ip + UDPHeader
		if len(p) < s.headers || int(be.Uint16(p[s.ip+4:])) != len(p)-s.ip || be.Uint16(p[s.ip+udpChecksum:]) == 0 {
			return false
		}
	default:
		return false
	}
	s.gso = len(p) - s.headers
	s.size = len(p)
	s.seq += uint32(s.gso)
	return s.gso > 0
}

// join appends packet p to s if they can be merged, and reports whether it did. The first argument is the result of
// parsing p with describe.
func (s *Super) join(in *Super, p []byte) bool {
	first := s.pieces[0]
	n := len(s.pieces)
	if in.protocol != s.protocol || in.headers != s.headers || in.ip != s.ip || // different layout
		s.push || s.headers+n*s.gso != s.size || // s is complete
		in.gso > s.gso || s.size+in.gso > 1<<16-1 || n == MaxSegments ||
		!sameNetwork(first, p, s.ip) {
		return false
	}
	fixed := false
	if s.ip == IPv4Header && in.id != s.id+1 {
		fixed = in.id == s.id && p[6]&0x40 != 0 && (n == 1 || s.fixedID)
		if !fixed {
			return false
		}
	}
	if n > 1 && fixed != s.fixedID {
		return false
	}
	if s.protocol == ProtocolTCP {
		// The segments must be consecutive, and differ only in the sequence number, PSH and the checksum.
		a, b := first[s.ip:s.headers], p[s.ip:s.headers]
		if in.seq-uint32(in.gso) != s.seq || [5]byte(a[8:]) != [5]byte(b[8:]) || (a[13]^b[13])&^tcpPSH != 0 ||
			[2]byte(a[14:]) != [2]byte(b[14:]) || string(a[18:]) != string(b[18:]) {
			return false
		}
	}
	s.pieces = append(s.pieces, p[s.headers:])
	s.size += in.gso
	s.seq = in.seq
	s.id = in.id
	s.fixedID = fixed
	s.push = in.push
	return true
}

// sameNetwork reports whether a and b have the same addresses, ports and other IP header fields that a super-packet
// shares.
func sameNetwork(a, b []byte, ip int) bool {
	if ip == IPv4Header {
		return a[1] == b[1] && a[6] == b[6] && [2]byte(a[8:]) == [2]byte(b[8:]) && [12]byte(a[12:]) == [12]byte(b[12:])
	}
	return [4]byte(a) == [4]byte(b) && string(a[6:44]) == string(b[6:44])
}

// Pieces returns the first packet, followed by the payloads of the others. The caller may replace the first piece by a
// copy of its headers, to keep Finish from modifying the packet.
func (s *Super) Pieces() [][]byte { return s.pieces }

// IsTCP reports whether s consists of TCP segments that could be merged, even if there is only one.
func (s *Super) IsTCP() bool { return s.protocol == ProtocolTCP }

// Sizes returns the number of bytes of the headers and of the payload. It is valid if IsTCP is true.
func (s *Super) Sizes() (headers, payload int) { return s.headers, s.size - s.headers }

// Finish completes the headers in the first piece, and writes the vnet header.
func (s *Super) Finish(header *[VnetSize]byte) { s.finish().put(header) }

// HidesBadChecksum reports whether p is a TCP segment that a Coalescer accepts, and has a wrong checksum.
func HidesBadChecksum(p []byte) bool {
	var s Super
	return s.describe(p) && s.IsTCP() &&
		fold(sum(p[s.ip:], pseudoSum(addressesOf(p), ProtocolTCP, len(p)-s.ip))) != 0xffff
}

func (s *Super) finish() (h vnetHeader) {
	if len(s.pieces) == 1 {
		return h
	}
	p := s.pieces[0]
	h = vnetHeader{
		flags:         vnetNeedsChecksum,
		gsoType:       gsoUDP,
		headers:       uint16(s.headers),
		gsoSize:       uint16(s.gso),
		checksumStart: uint16(s.ip),
		checksumOff:   udpChecksum,
	}
	if s.ip == IPv4Header {
		be.PutUint16(p[2:], uint16(s.size))
		le.PutUint16(p[10:], 0)
		le.PutUint16(p[10:], ^fold(sum(p[:IPv4Header], 0)))
	} else {
		be.PutUint16(p[4:], uint16(s.size-IPv6Header))
	}
	t := p[s.ip:]
	if s.protocol == ProtocolTCP {
		h.checksumOff = tcpChecksum
		h.gsoType = gsoTCP6
		if s.ip == IPv4Header {
			h.gsoType = gsoTCP4
		}
		if s.push {
			t[13] |= tcpPSH
		}
	} else {
		be.PutUint16(t[4:], uint16(s.size-s.ip))
	}
	le.PutUint16(t[h.checksumOff:], fold(pseudoSum(addressesOf(p), s.protocol, s.size-s.ip)))
	return h
}
