package vpn

import (
	"context"
	"log/slog"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
)

// Packets are not copied between buffers if the bind is a udp.SegmentBind or the TUN is a tun.MultiQueue, as on Linux. Otherwise
// the bind or the TUN falls back to its portable functions. A shard is one socket per address family and one TUN queue, each
// with its own goroutine. A device's packets may arrive on any shard.
//
//	socket ─ many datagrams of one sender in one buffer ─► open each in place ─► BatchWriter ─ vnet header, pieces ─► queue
//	socket ◄─ messages side by side, one UDP_SEGMENT ◄─ seal each in place ◄─ Splitter ◄─ vnet header, super-packet ─ queue

// sealBuffer is the size of the buffer for the sealed packets of one TUN read. It holds at least one packet.
const sealBuffer = 2 << 16

// maxSealed limits the packets per batch. Without it, small packets would wait too long, and their counters would run too far
// ahead of another queue's counters for the device's replay window.
const maxSealed = 512

// movePackets starts the goroutines that move packets.
func (g *Gateway) movePackets(ctx context.Context, group *errgroup.Group) {
	var queues []tun.Queue
	var mergesUDP bool
	level := slog.LevelDebug
	if dev, ok := g.tun().(tun.MultiQueue); ok && !g.cfg.Portable {
		if queues, mergesUDP = dev.Queues(tun.MaxQueues()); !mergesUDP {
			level = slog.LevelInfo // the kernel is too old
		}
	}
	offers := g.startHelpers(ctx, group, min(runtime.GOMAXPROCS(0)-1, maxHelpers))
	for _, q := range queues {
		group.Go(func() error { return g.transmitSupers(ctx, q, offers) })
	}
	if len(queues) == 0 {
		group.Go(func() error { return g.transmit(ctx) })
	}
	g.startStreams(queues, mergesUDP)
	var sockets []udp.Socket
	families := 1
	if bind, ok := g.cfg.Bind.(udp.SegmentBind); ok && !g.cfg.Portable {
		sockets, families = bind.SegmentSockets()
	}
	for i, s := range sockets {
		group.Go(func() error { return g.receiveSegments(ctx, s, writerOf(queues, i/families, mergesUDP), offers) })
	}
	if len(sockets) == 0 {
		for i, receive := range g.receive {
			group.Go(func() error { return g.receiveFrom(ctx, receive, writerOf(queues, i, mergesUDP)) })
		}
	}
	g.cfg.Log.Log(ctx, level, "data plane runs", "sockets", len(sockets), "queues", len(queues), "udp", mergesUDP) // 0: portable
}

// writerOf returns the writer for shard i, or nil if the TUN has no queues.
func writerOf(queues []tun.Queue, i int, udp bool) *tun.BatchWriter {
	if len(queues) == 0 {
		return nil
	}
	return tun.NewBatchWriter(queues[i%len(queues)], udp)
}

// receiveSegments is receiveFrom for a socket that merges datagrams.
func (g *Gateway) receiveSegments(ctx context.Context, socket udp.Socket, out *tun.BatchWriter, offers chan<- *part) error {
	batch, t := udp.NewSegments(), &team{offers: offers}
	r := &receiver{g: g, super: out}
	pause := backoff{log: g.cfg.Log}
	for {
		n, err := socket.Receive(batch)
		if err != nil {
			if end, err := g.receiveFailed(ctx, err, &pause); end {
				return err
			}
			continue
		}
		pause.succeeded()
		now := g.now()
		r.receiveBatch(t, batch[:n], now)
		t.worked(now, g.now())
	}
}

// receiveBatch handles the buffers of one read.
func (r *receiver) receiveBatch(t *team, batch []udp.Segments, now time.Duration) {
	bytes := 0
	for i := range batch {
		bytes += batch[i].N
	}
	if t.shares() && bytes >= minShared {
		r.receiveShared(t, batch, now)
		return
	}
	for i := range batch {
		r.segments(&batch[i], now)
	}
	r.flush(now)
}

// segments handles the datagrams of one buffer.
func (r *receiver) segments(s *udp.Segments, now time.Duration) {
	for b := s.Buffer[:s.N]; len(b) > 0; {
		m := b[:min(s.Size, len(b))]
		b = b[len(m):]
		r.datagram(m, len(m), s.From, now)
	}
}

// transmitSupers is like transmit, for a TUN queue that delivers GSO super-packets. Packets that are ready together are sent as
// a batch.
func (g *Gateway) transmitSupers(ctx context.Context, q tun.Queue, offers chan<- *part) error {
	in := make([]byte, tun.VnetSize+1<<16)
	t := &superTransmitter{transmitter: transmitter{g: g, team: team{offers: offers}}, buffer: make([]byte, sealBuffer)}
	pause := backoff{log: g.cfg.Log}
	for {
		n, err := q.ReadSuper(in, len(t.sizes) == 0)
		switch {
		case err != nil:
			t.flush()
			if end, err := g.readFailed(ctx, err, &pause); end {
				return err
			}
		case n == 0:
			t.flush()
		default:
			pause.succeeded()
			t.take(in[:n])
		}
	}
}

// superTransmitter collects packets in one contiguous buffer, each with room for header, padding and tag.
type superTransmitter struct {
	transmitter
	splitter tun.Splitter
	buffer   []byte
	used     int
	packets  [][]byte
	sizes    []int
	began    time.Duration // when the first packet was read
}

// take splits a super-packet, which starts with its vnet header, and collects the pieces.
func (t *superTransmitter) take(b []byte) {
	if t.splitter.Begin(b) != nil {
		t.g.count.badPacket.Add(1)
		return
	}
	for n := t.splitter.Size(); n > 0; n = t.splitter.Size() {
		room := headerSize + padded(n, t.g.cfg.MTU) + tagSize
		if t.used+room > len(t.buffer) || len(t.sizes) == maxSealed {
			t.flush()
		}
		if t.used == 0 {
			t.began = t.g.now()
		}
		slot := t.buffer[t.used : t.used+room : t.used+room]
		t.splitter.Next(slot[headerSize:][:n])
		t.packets, t.sizes = append(t.packets, slot), append(t.sizes, n)
		t.used += room
	}
}

// flush seals and sends the collected packets.
func (t *superTransmitter) flush() {
	if t.used == 0 {
		return
	}
	t.sendBatch(t.packets, t.sizes, t.g.now())
	t.team.worked(t.began, t.g.now())
	t.packets, t.sizes, t.used = t.packets[:0], t.sizes[:0], 0
	size := sealBuffer
	if t.team.shares() {
		size = maxParts * partSize
	}
	t.buffer = slices.Grow(t.buffer[:0], size)[:size]
}
