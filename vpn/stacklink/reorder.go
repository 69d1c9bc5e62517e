package stacklink

import (
	"bytes"
	"slices"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
)

const (
	reorderShards = 64 // connections share a lock and the limits below only within a shard
	maxGaps       = 64
	maxHeld       = 256 // ACKs

	gapLifetime = time.Second // a gap that counts as a loss is remembered for this long
)

// reorderFilter keeps the stack from taking a late packet for a lost one.
//
// A receiver reports a gap in its data with duplicate ACKs. After the third, the stack retransmits and shrinks its
// congestion window, and it never undoes that. So the filter holds these ACKs for up to a quarter of the round trip,
// the reordering window of RFC 8985, and drops them if the gap closes meanwhile. If the filter cannot hold an ACK, it
// delivers the ACKs that it has, and the gap counts as a loss.
type reorderFilter struct {
	clock   tcpip.Clock
	deliver func(ip []byte)                                  // passes a held ACK to the stack
	window  func(id stack.TransportEndpointID) time.Duration // may wait for the connection's lock
	shards  [reorderShards]reorderShard
}

type reorderShard struct {
	mu   sync.Mutex // guards the fields below, and the gaps
	gaps map[stack.TransportEndpointID]*gap
	held int // ACKs in all gaps
}

// gap lasts while the receiver of a connection reports missing data.
type gap struct {
	at    seqnum.Value // the first byte that was missing
	acks  [][]byte
	lost  bool // the gap counts as a loss, so its ACKs are no longer held
	timer tcpip.Timer
}

func (f *reorderFilter) shard(id stack.TransportEndpointID) *reorderShard {
	return &f.shards[(id.LocalPort^id.RemotePort)%reorderShards]
}

// holds reports whether the filter has kept a copy of a valid IP packet, which the caller must then not deliver.
// id and segment are the result of [ParseTCP], and the segment has the ACK flag.
func (f *reorderFilter) holds(ip []byte, id stack.TransportEndpointID, segment header.TCP) bool {
	at := seqnum.Value(segment.AckNumber())
	missing := slices.ContainsFunc(segment.ParsedOptions().SACKBlocks, func(b header.SACKBlock) bool {
		return at.LessThan(b.Start)
	})
	s := f.shard(id)
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.gaps[id]
	holdable := missing && segment.Flags() == header.TCPFlagAck && len(segment.Payload()) == 0 && s.held < maxHeld
	switch {
	case g == nil && holdable && len(s.gaps) < maxGaps:
		g = f.open(id, at)
	case g == nil:
		return false
	case !missing && g.at.LessThan(at):
		s.forget(id, g)
		return false
	case g.lost:
		return false
	case !holdable: // the stack would ignore ACKs that data has overtaken
		f.release(s, g)
		return false
	}
	g.acks = append(g.acks, bytes.Clone(ip))
	s.held++
	return true
}

// open adds a gap. The shard's lock must be held.
func (f *reorderFilter) open(id stack.TransportEndpointID, at seqnum.Value) *gap {
	s := f.shard(id)
	g := &gap{at: at}
	if s.gaps == nil {
		s.gaps = map[stack.TransportEndpointID]*gap{}
	}
	s.gaps[id] = g
	g.timer = f.clock.AfterFunc(0, func() { // in another goroutine, so that a busy connection holds up no packet
		window := f.window(id)
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.gaps[id] == g {
			g.timer = f.clock.AfterFunc(window, func() { f.expire(id, g) })
		}
	})
	return g
}

// expire releases a gap when its window has passed, and forgets the gap after gapLifetime.
func (f *reorderFilter) expire(id stack.TransportEndpointID, g *gap) {
	s := f.shard(id)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.gaps[id] != g { // the gap has just closed
		return
	}
	f.release(s, g)
	g.timer = f.clock.AfterFunc(gapLifetime, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.gaps[id] == g {
			s.forget(id, g)
		}
	})
}

// release delivers the ACKs of a gap. s.mu must be held, so that no later packet overtakes them.
func (f *reorderFilter) release(s *reorderShard, g *gap) {
	for _, ack := range g.acks {
		f.deliver(ack)
	}
	s.held -= len(g.acks)
	g.acks = nil
	g.lost = true
}

// forget removes a gap, and drops its ACKs. s.mu must be held.
func (s *reorderShard) forget(id stack.TransportEndpointID, g *gap) {
	g.timer.Stop()
	s.held -= len(g.acks)
	delete(s.gaps, id)
}

// reorderWindow returns how long the ACKs of a TCP connection may be held, or 0 if there is no such connection. The
// window ends before the retransmission timeout, which on a steady line can be little more than a round trip.
func reorderWindow(s *stack.Stack, id stack.TransportEndpointID) time.Duration {
	var info tcpip.TCPInfoOption
	if e := findEndpoint(s, id); e != nil {
		_ = e.GetSockOpt(&info) // cannot fail for TCP
	}
	return max(0, min(info.RTT/4, (info.RTO-info.RTT)/2))
}

// findEndpoint returns the TCP endpoint that would get a segment, or nil.
func findEndpoint(s *stack.Stack, id stack.TransportEndpointID) *tcp.Endpoint {
	network := header.IPv6ProtocolNumber
	if id.LocalAddress.Len() == header.IPv4AddressSize {
		network = header.IPv4ProtocolNumber
	}
	e, _ := s.FindTransportEndpoint(network, header.TCPProtocolNumber, id, NIC).(*tcp.Endpoint)
	return e
}

// ParseTCP returns the TCP segment in a valid IP packet from the tunnel, and the ID of its endpoint. It returns nil for
// another protocol, a fragment or a malformed segment.
func ParseTCP(ip []byte) (id stack.TransportEndpointID, segment header.TCP) {
	v4 := header.IPv4(ip)
	if v4.IsValid(len(ip)) && v4.TransportProtocol() == header.TCPProtocolNumber &&
		!v4.More() && v4.FragmentOffset() == 0 {
		id.RemoteAddress, id.LocalAddress = v4.SourceAddress(), v4.DestinationAddress()
		segment = v4.Payload()
	} else if v6 := header.IPv6(ip); v6.IsValid(len(ip)) && v6.NextHeader() == uint8(header.TCPProtocolNumber) {
		id.RemoteAddress, id.LocalAddress = v6.SourceAddress(), v6.DestinationAddress()
		segment = v6.Payload()
	}
	if len(segment) < header.TCPMinimumSize || segment.DataOffset() < header.TCPMinimumSize ||
		int(segment.DataOffset()) > len(segment) {
		return id, nil
	}
	id.RemotePort, id.LocalPort = segment.SourcePort(), segment.DestinationPort()
	return id, segment
}
