package stacklink

import (
	"bytes"
	"io"
	"slices"
	"testing"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/faketime"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/waiter"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/packet/packettest"
)

// The indexes of the two stacks of a transfer.
const (
	senderSide   = 0
	receiverSide = 1
)

// transfer is a TCP connection between two stacks, on a fake clock that ticks once a millisecond.
type transfer struct {
	clock    *faketime.ManualClock
	tick     int
	stacks   [2]*stack.Stack // the sender's and the receiver's
	links    [2]*queuedLink
	underway [2]map[int][][]byte // the packets for each stack, by the tick of their arrival

	// arrival returns the tick at which a packet that is sent now reaches stacks[to]. If the tick is not in the future, the packet is lost.
	arrival func(to, now int) int

	sender, receiver tcpip.Endpoint
}

// newTransfer connects the stacks over a line with a round trip of an even number of milliseconds.
func newTransfer(t *testing.T, roundTrip int) *transfer {
	x := &transfer{clock: faketime.NewManualClock(), arrival: func(_, now int) int { return now + roundTrip/2 }}
	check := func(err tcpip.Error) {
		t.Helper()
		if _, started := err.(*tcpip.ErrConnectStarted); err != nil && !started {
			t.Fatal(err)
		}
	}
	var ends [2]tcpip.Endpoint
	var address tcpip.Address // after the loop, the receiver's
	for i := range ends {
		x.stacks[i], x.links[i] = newLink(t, x.clock)
		x.underway[i] = map[int][][]byte{}
		address = tcpip.AddrFrom4([4]byte{10, 0, 0, byte(1 + i)})
		check(x.stacks[i].AddProtocolAddress(NIC, tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: address.WithPrefix()},
			stack.AddressProperties{}))
		var err tcpip.Error
		ends[i], err = x.stacks[i].NewEndpoint(tcp.ProtocolNumber, ipv4.ProtocolNumber, new(waiter.Queue))
		check(err)
	}
	check(ends[receiverSide].Bind(tcpip.FullAddress{Port: 9}))
	check(ends[receiverSide].Listen(10)) // with a backlog of 1 the stack uses SYN cookies, and no SACK
	check(ends[senderSide].Connect(tcpip.FullAddress{Addr: address, Port: 9}))
	for range 2 * roundTrip {
		x.step()
	}
	receiver, _, err := ends[receiverSide].Accept(nil)
	check(err)
	x.sender, x.receiver = ends[senderSide], receiver
	return x
}

// settle waits until s has processed its packets.
func settle(s *stack.Stack) {
	s.Pause()
	s.Resume()
}

// step lets a millisecond pass.
func (x *transfer) step() {
	bufs, sizes := [][]byte{make([]byte, testMTU)}, []int{0}
	for i, l := range x.links {
		for _, p := range x.underway[i][x.tick] {
			l.Write([][]byte{p}, 0)
			settle(x.stacks[i])
		}
		settle(x.stacks[i]) // for the ACKs that were held
		delete(x.underway[i], x.tick)
		for !l.IsEmpty() {
			l.Read(bufs, sizes, 0)
			at := x.arrival(1-i, x.tick)
			x.underway[1-i][at] = append(x.underway[1-i][at], slices.Clone(bufs[0][:sizes[0]]))
		}
	}
	x.tick++
	x.clock.Advance(time.Millisecond)
}

// run offers that many bytes in each tick, and returns how many have arrived.
func (x *transfer) run(ticks, offered int) (received int) {
	data := make([]byte, offered)
	for range ticks {
		if offered > 0 {
			_, _ = x.sender.Write(bytes.NewReader(data), tcpip.WriteOptions{}) // the buffer may be full
		}
		x.step()
		got, _ := x.receiver.Read(io.Discard, tcpip.ReadOptions{}) // the buffer may be empty
		received += got.Count
	}
	return received
}

// One packet in 50 is 3 ms late, which is within the reordering window of a quarter of the round trip.
func TestLatePacketsAreNoLoss(t *testing.T) {
	const roundTrip = 30
	x := newTransfer(t, roundTrip)
	packets := 0
	x.arrival = func(to, now int) int {
		if to == receiverSide {
			packets++
			if packets%50 == 25 {
				return now + roundTrip/2 + 3
			}
		}
		return now + roundTrip/2
	}
	x.run(150, 3000)
	if packets < 100 {
		t.Errorf("%d packets were sent, want at least 100", packets)
	}
	if n := x.stacks[senderSide].Stats().TCP.Retransmits.Value(); n > 0 {
		t.Errorf("%d of %d packets are retransmissions, want none", n, packets)
	}
}

// The loss is inside one super-packet, and no more data follows. The repair must take little more than one further round trip.
func TestLossIsRepairedWithoutTimeout(t *testing.T) {
	const size = 13_000 // ten packets
	for name, c := range map[string]struct {
		roundTrip, late, lost int // late and lost are numbers of packets; the first two precede the super-packet
		answers               bool
	}{
		"short round trip":       {roundTrip: 2, lost: 5},
		"after reordering":       {roundTrip: 20, late: 1, lost: 5},
		"behind a late packet":   {roundTrip: 20, late: 4, lost: 7},
		"the receiver sends too": {roundTrip: 20, lost: 5, answers: true},
	} {
		t.Run(name, func(t *testing.T) {
			x := newTransfer(t, c.roundTrip)
			packets := 0
			x.arrival = func(to, now int) int {
				if to == receiverSide {
					switch packets++; packets {
					case c.late:
						return now + c.roundTrip/2 + 2
					case c.lost:
						return 0
					}
				}
				return now + c.roundTrip/2
			}
			x.run(2, 100)
			x.run(2*c.roundTrip, 0)
			received := x.run(1, size) + x.run(c.roundTrip/2+2, 0)
			if c.answers {
				_, _ = x.receiver.Write(bytes.NewReader([]byte{1}), tcpip.WriteOptions{}) // the buffer is empty
			}
			received += x.run(5*c.roundTrip/2, 0)
			if received != size {
				t.Errorf("%d bytes have arrived, want all %d", received, size)
			}
		})
	}
}

// On a steady line with a long round trip, the timeout follows soon after the duplicate ACKs.
func TestLossOnALongLineIsNoTimeout(t *testing.T) {
	const roundTrip = 180
	for _, lost := range []int{1, 3} {
		x := newTransfer(t, roundTrip)
		packets := 0
		for range 25 { // the variance of the round trip settles
			x.run(1, 3000)
			x.run(roundTrip+10, 0)
		}
		x.arrival = func(to, now int) int {
			if to == receiverSide {
				packets++
				if packets == lost {
					return 0
				}
			}
			return now + roundTrip/2
		}
		x.run(1, 13_000)
		x.run(3*roundTrip, 0)
		stats := x.stacks[senderSide].Stats().TCP
		if n := stats.Timeouts.Value(); n > 0 {
			t.Errorf("after the loss of packet %d, the sender had %d timeouts, want none", lost, n)
		}
		if stats.Retransmits.Value() == 0 {
			t.Errorf("after the loss of packet %d, the sender has retransmitted nothing", lost)
		}
	}
}

// A busy receiver or a wireless link holds acknowledgements back for many round trips. That is no loss.
func TestLateAcknowledgementsAreNoLoss(t *testing.T) {
	const pause = 30
	x := newTransfer(t, 2)
	x.run(100, 4000)
	resume := x.tick + pause
	x.arrival = func(to, now int) int {
		if to == senderSide {
			return max(now+1, resume)
		}
		return now + 1
	}
	x.run(1, 4000)
	x.run(2*pause, 0)
	if stats := x.stacks[senderSide].Stats().TCP; stats.SACKRecovery.Value() > 0 {
		t.Errorf("the sender has entered loss recovery and retransmitted %d packets, want no recovery", stats.Retransmits.Value())
	}
}

// duplicateACK returns an IPv4 packet with an ACK and a SACK block.
func duplicateACK(port uint16) []byte {
	const tcpSize = header.TCPMinimumSize + 12
	ip := make(header.IPv4, header.IPv4MinimumSize+tcpSize)
	ip.Encode(&header.IPv4Fields{TotalLength: uint16(len(ip)), Protocol: uint8(tcp.ProtocolNumber)})
	segment := header.TCP(ip.Payload())
	segment.Encode(&header.TCPFields{SrcPort: port, AckNum: 1, DataOffset: tcpSize, Flags: header.TCPFlagAck})
	header.EncodeSACKBlocks([]header.SACKBlock{{Start: 2, End: 3}}, segment.Options())
	return ip
}

func TestReorderFilterIsBounded(t *testing.T) {
	const window = 10 * time.Millisecond
	clock := faketime.NewManualClock()
	delivered := 0
	l := new(Link)
	l.reorder = reorderFilter{
		clock:   clock,
		deliver: func([]byte) { delivered++ },
		window:  func(stack.TransportEndpointID) time.Duration { return window },
	}

	// One connection has too many ACKs.
	for range maxHeld {
		l.holds(duplicateACK(0))
	}
	if delivered > 0 {
		t.Errorf("%d ACKs were delivered below the limit, want none", delivered)
	}
	if l.holds(duplicateACK(0)) {
		t.Error("holds = true beyond the limit, want false")
	}
	if delivered != maxHeld {
		t.Errorf("%d ACKs were delivered at the limit, want %d", delivered, maxHeld)
	}

	// Too many connections of one shard have a gap.
	for i := range uint16(maxGaps + 1) {
		l.holds(duplicateACK(i * reorderShards))
	}
	s := &l.reorder.shards[0]
	if len(s.gaps) != maxGaps {
		t.Errorf("the shard has %d gaps, want its limit of %d", len(s.gaps), maxGaps)
	}

	// Time frees the ACKs, and then the gaps.
	clock.Advance(window)
	if s.held != 0 {
		t.Errorf("after the window, %d ACKs are held, want none", s.held)
	}
	if l.holds(duplicateACK(reorderShards)) {
		t.Error("holds = true for a gap whose window has passed, want false")
	}
	clock.Advance(gapLifetime)
	if len(s.gaps) > 0 {
		t.Errorf("after their lifetime, %d gaps are left, want none", len(s.gaps))
	}
}

func FuzzReorderFilter(f *testing.F) {
	f.Add(duplicateACK(1))
	f.Add(packettest.Shape{Protocol: packet.ProtocolTCP, IPv6: true, Flags: packettest.ACK, TCPOptions: 1, Payload: 1}.Build())
	f.Fuzz(func(t *testing.T, b []byte) {
		l := new(Link)
		l.reorder = reorderFilter{
			clock:  faketime.NewManualClock(),
			window: func(stack.TransportEndpointID) time.Duration { return time.Second },
		}
		if ip, _, _, ok := packet.ParseIP(b); ok && l.holds(ip) && len(ip) > header.IPv4MaximumHeaderSize+header.TCPHeaderMaximumSize {
			t.Errorf("a packet of %d bytes is held, want only packets without data", len(ip))
		}
	})
}
