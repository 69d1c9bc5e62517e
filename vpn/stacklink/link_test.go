package stacklink

import (
	"bytes"
	"slices"
	"strconv"
	"testing"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/packet/packettest"
)

const testMTU = 1420

// queuedLink is a Link that sends to a queue.
type queuedLink struct {
	*Link
	Queue
}

// newLink returns a stack and its link. A nil clock is the real one.
func newLink(t *testing.T, clock tcpip.Clock) (*stack.Stack, *queuedLink) {
	s := stack.New(stack.Options{
		NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol, ipv6.NewProtocol},
		TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocol},
		Clock:              clock,
	})
	t.Cleanup(s.Destroy)
	l := new(queuedLink)
	var err error
	l.Link, err = Attach(s, Config{MTU: testMTU, Send: l.Put})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(l.Close)
	return s, l
}

// A Queue takes packets until it holds queueBytes, and has that room again after it was read.
func TestQueueIsBounded(t *testing.T) {
	const size = 60_000
	_, l := newLink(t, nil)
	var packets stack.PacketBufferList
	packets.PushBack(stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(make([]byte, size))}))
	defer packets.DecRef()
	bufs, sizes := [][]byte{make([]byte, size)}, []int{0}
	for round := range 2 {
		for range 2 * queueBytes / size {
			l.endpoint.WritePackets(packets)
		}
		if got, want := l.n, queueBytes/size+1; got != want {
			t.Errorf("round %d: %d packets are queued, want %d", round, got, want)
		}
		for !l.IsEmpty() {
			l.Read(bufs, sizes, 0)
		}
	}
}

// Small packets fill the ring long before they reach queueBytes. A further packet must not overwrite the oldest.
func TestQueueRefusesWhenRingIsFull(t *testing.T) {
	var q Queue
	defer q.Close()
	put := func(number int) bool {
		p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData([]byte(strconv.Itoa(number)))})
		defer p.DecRef()
		return q.Put(p)
	}
	for i := range queuePackets {
		if !put(i) {
			t.Fatalf("Put of packet %d = false, want room for %d packets", i, queuePackets)
		}
	}
	if put(queuePackets) {
		t.Fatal("Put into a full ring = true, want false")
	}

	bufs, sizes := [][]byte{make([]byte, testMTU)}, []int{0}
	for i := range queuePackets {
		n := q.Read(bufs, sizes, 0)
		if got := string(bufs[0][:sizes[0]]); n != 1 || got != strconv.Itoa(i) {
			t.Fatalf("Read = %d with packet %s, want 1 with packet %d", n, got, i)
		}
	}
	if !q.IsEmpty() {
		t.Error("IsEmpty() = false after all packets were read, want true")
	}
}

// The queue is bounded in segments too, because the device chooses the MSS.
func TestQueueBoundsSmallSegments(t *testing.T) {
	const size, mss = 8000, 8
	_, l := newLink(t, nil)
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(make([]byte, size))})
	p.GSOOptions = stack.GSO{Type: stack.GSOTCPv4, NeedsCsum: true, MSS: mss}
	var packets stack.PacketBufferList
	packets.PushBack(p)
	defer packets.DecRef()
	for range 100 {
		if _, err := l.endpoint.WritePackets(packets); err != nil {
			t.Fatal(err)
		}
	}
	if segments := l.n * size / mss; segments == 0 || segments > 20_000 {
		t.Errorf("%d segments are queued, want 1 to 20,000", segments)
	}
}

// Read leaves buffers unused rather than divide a super-packet, unless the super-packet is the first of the call.
func TestReadKeepsSegmentsTogether(t *testing.T) {
	const mss, segments = 100, 3
	_, l := newLink(t, nil)
	var packets stack.PacketBufferList
	defer packets.DecRef()
	for range 3 {
		b := packettest.Shape{Protocol: packet.ProtocolTCP, TTL: 64, Flags: packettest.ACK, Payload: segments*mss - 1}.Build()
		headers := len(b) - (segments*mss - 1)
		p := stack.NewPacketBuffer(stack.PacketBufferOptions{ReserveHeaderBytes: headers, Payload: buffer.MakeWithData(b[headers:])})
		copy(p.NetworkHeader().Push(headers), b)
		p.GSOOptions = stack.GSO{Type: stack.GSOTCPv4, NeedsCsum: true, MSS: mss, L3HdrLen: packet.IPv4Header}
		packets.PushBack(p)
	}
	if _, err := l.endpoint.WritePackets(packets); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name       string
		room, want int
	}{
		{"the first super-packet, and no part of the second", 5, 3},
		{"as much of the second as fits", 2, 2},
		{"the rest of the second, and the third", 4, 4},
	} {
		bufs := slices.Repeat([][]byte{make([]byte, testMTU)}, c.room)
		if n := l.Read(bufs, make([]int, c.room), 0); n != c.want {
			t.Fatalf("read %d packets into %d buffers, want %d: %s", n, c.room, c.want, c.name)
		}
	}
}

// The right edge of the receive window never moves back (RFC 9293 section 3.8.6).
func TestWindowDoesNotShrink(t *testing.T) {
	x := newTransfer(t, 2)
	scale := tcp.FindWndScale(tcp.MaxBufferSize)
	var edges []seqnum.Value
	for range 10 {
		_, _ = x.sender.Write(bytes.NewReader(make([]byte, 100)), tcpip.WriteOptions{}) // the buffer has room
		x.step()
		for _, p := range x.underway[senderSide][x.tick] {
			_, ack := ParseTCP(p)
			edges = append(edges, seqnum.Value(ack.AckNumber()).Add(seqnum.Size(ack.WindowSize())<<scale))
		}
	}
	if len(edges) < 5 {
		t.Errorf("the receiver has sent %d ACKs, want at least 5", len(edges))
	}
	if !slices.IsSortedFunc(edges, func(a, b seqnum.Value) int { return int(int32(a - b)) }) {
		t.Errorf("the right edges of the window are %v, want them in ascending order", edges)
	}
}

// With Nagle's algorithm, the second part of a request waits for the ACK of the first part.
func TestACKsAreNotDelayed(t *testing.T) {
	const (
		roundTrip = 2  // milliseconds
		part      = 10 // bytes
	)
	x := newTransfer(t, roundTrip)
	x.sender.SocketOptions().SetDelayOption(true)
	for request := range 20 {
		if received := x.run(2, part) + x.run(2*roundTrip, 0); received != 2*part {
			t.Fatalf("request %d: %d of %d bytes have arrived", request, received, 2*part)
		}
		_, _ = x.receiver.Write(bytes.NewReader([]byte{1}), tcpip.WriteOptions{}) // the buffer has room
		x.run(roundTrip, 0)
	}
}
