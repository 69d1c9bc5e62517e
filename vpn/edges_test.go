package vpn

import (
	"io"
	"slices"

	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
)

// FastEdges makes a bind and a TUN offer what the fast path of Linux works with, so that tests on a fake clock go
// through it: datagrams of one sender come side by side, packets as super-packets where they can be merged.
func FastEdges(b conn.Bind, t wgtun.Device) (conn.Bind, wgtun.Device) {
	return &mergingBind{Bind: b}, &mergingTUN{Device: t}
}

type mergingBind struct {
	conn.Bind
	receive []conn.ReceiveFunc
}

func (b *mergingBind) Open(port uint16) (functions []conn.ReceiveFunc, actual uint16, err error) {
	b.receive, actual, err = b.Bind.Open(port)
	return b.receive, actual, err
}

func (b *mergingBind) SegmentSockets() (families [][]udp.Socket) {
	for _, f := range b.receive {
		n := b.BatchSize()
		s := &mergingSocket{f, makeBuffers(n), make([]int, n), make([]conn.Endpoint, n)}
		families = append(families, []udp.Socket{s})
	}
	return families
}

type mergingSocket struct {
	from      conn.ReceiveFunc
	buffers   [][]byte
	sizes     []int
	endpoints []conn.Endpoint
}

func (s *mergingSocket) Congested() bool { return false }

func (s *mergingSocket) Receive(batch []udp.Segments) (int, error) {
	batch = batch[:slices.IndexFunc(batch, func(b udp.Segments) bool { return b.Buffer == nil })]
	n, err := s.from(s.buffers[:min(len(s.buffers), len(batch))], s.sizes, s.endpoints)
	if err != nil {
		return 0, err
	}
	count := 0
	for i, b := range s.buffers[:n] {
		b = b[:s.sizes[i]]
		if count > 0 {
			last := &batch[count-1]
			if last.N%last.Size == 0 && len(b) > 0 && len(b) <= last.Size && last.From.DstToString() == s.endpoints[i].DstToString() {
				last.N += copy(last.Buffer[last.N:], b)
				continue
			}
		}
		to := &batch[count]
		*to = udp.Segments{Buffer: to.Buffer, N: copy(to.Buffer, b), Size: max(len(b), 1), From: s.endpoints[i]}
		count++
	}
	return count, nil
}

type mergingTUN struct{ wgtun.Device }

func (t *mergingTUN) Queues(int) ([]tun.Queue, bool) {
	n := t.BatchSize()
	return []tun.Queue{&mergingQueue{t.Device, makeBuffers(n), make([]int, n), nil}}, true
}

type mergingQueue struct {
	wgtun.Device
	buffers [][]byte
	sizes   []int
	ready   [][]byte // read and merged
}

func (q *mergingQueue) ReadSuper(b []byte, wait bool) (int, error) {
	if len(q.ready) == 0 && !wait {
		return 0, nil
	}
	for len(q.ready) == 0 {
		n, err := q.Read(q.buffers, q.sizes, headerSize)
		if err != nil {
			return 0, err
		}
		var packets [][]byte
		for i := range n {
			packets = append(packets, q.buffers[i][:headerSize+q.sizes[i]])
		}
		q.ready = merged(packets)
	}
	n := copy(b, q.ready[0])
	q.ready = q.ready[1:]
	return n, nil
}

// merged returns the super-packets that a tun.BatchWriter makes of packets at offset headerSize.
func merged(packets [][]byte) (supers [][]byte) {
	tun.NewBatchWriter(sink{&supers}, true).Write(packets, headerSize)
	return supers
}

// sink is a tun.Queue that keeps what is written.
type sink struct{ supers *[][]byte }

func (s sink) ReadSuper([]byte, bool) (int, error) { return 0, io.EOF }

func (s sink) Writer() func(*[packet.VnetSize]byte, [][]byte) error {
	return func(header *[packet.VnetSize]byte, pieces [][]byte) error {
		b := header[:]
		for _, p := range pieces {
			b = append(b, p...)
		}
		*s.supers = append(*s.supers, b)
		return nil
	}
}

func (q *mergingQueue) Writer() func(*[packet.VnetSize]byte, [][]byte) error {
	return func(header *[packet.VnetSize]byte, pieces [][]byte) error {
		b := header[:]
		for _, p := range pieces {
			b = append(b, p...)
		}
		packets, err := splitAll(b)
		for _, p := range packets {
			if _, e := q.Write([][]byte{append(make([]byte, headerSize), p...)}, headerSize); e != nil {
				return e
			}
		}
		return err
	}
}

// splitAll returns the packets that a packet.Splitter makes of a vnet header and a packet. It does not modify super.
func splitAll(super []byte) (packets [][]byte, err error) {
	var s packet.Splitter
	if err := s.Begin(append([]byte(nil), super...)); err != nil {
		return nil, err
	}
	for n := s.Size(); n > 0; n = s.Size() {
		p := make([]byte, n)
		s.Next(p)
		packets = append(packets, p)
		if len(packets) > 1<<16 {
			return nil, io.ErrShortBuffer
		}
	}
	return packets, nil
}
