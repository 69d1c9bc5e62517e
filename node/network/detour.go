package network

import (
	"context"
	"encoding/binary"
	"errors"
	"sync"
	"time"

	"gatemesh/mesh"
	"gatemesh/node/loop"
)

// kindDetour is a call with packets for a gateway whose trunk does not carry them: each after its length in two bytes.
const kindDetour mesh.Message[[]byte] = "detour"

// Packets share the connection with heartbeats, which must not wait behind them. So one batch is under way at a time, and its
// size follows the delay that it causes, as in LEDBAT (RFC 6817).
const (
	detourQueue   = 128 << 10 // bytes that wait; further packets are lost, as in a router
	minBatch      = 4 << 10   // bytes
	maxBatch      = mesh.MaxMessage
	detourDelay   = 50 * time.Millisecond // that a batch may take longer than the fastest
	detourMemory  = 10 * time.Second      // of silence, after which the way may be another
	detourTimeout = 5 * time.Second       // of a batch
)

var errDetour = errors.New("malformed batch of packets")

// detour carries packets to one gateway over the mesh.
type detour struct {
	send    func(ctx context.Context, batch []byte) error // returns when the batch has arrived
	waiting chan struct{}                                 // capacity 1

	mu    sync.Mutex // guards the field below
	queue []byte     // encoded as a batch
}

func newDetour(send func(context.Context, []byte) error) *detour {
	return &detour{send: send, waiting: make(chan struct{}, 1)}
}

// put is [vpn.Trunk.Detour].
func (d *detour) put(packet []byte) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if n := 2 + len(packet); n > maxBatch || len(d.queue)+n > detourQueue {
		return false
	}
	d.queue = append(binary.BigEndian.AppendUint16(d.queue, uint16(len(packet))), packet...)
	loop.Wake(d.waiting)
	return true
}

// take appends the oldest packets to batch: one, and more as long as they fit into size.
func (d *detour) take(batch []byte, size int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	n := 0
	for n < len(d.queue) {
		end := n + 2 + int(binary.BigEndian.Uint16(d.queue[n:]))
		if n > 0 && end > size {
			loop.Wake(d.waiting)
			break
		}
		n = end
	}
	batch = append(batch, d.queue[:n]...)
	d.queue = d.queue[:copy(d.queue, d.queue[n:])]
	return batch
}

func (d *detour) run(ctx context.Context) {
	var batch []byte
	var p pace
	var last time.Time
	for loop.Wait(ctx, d.waiting, nil) {
		if time.Since(last) > detourMemory {
			p = newPace()
		}
		if batch = d.take(batch[:0], p.size); len(batch) == 0 {
			continue
		}
		last = time.Now()
		call, cancel := context.WithTimeout(ctx, detourTimeout)
		if err := d.send(call, batch); err != nil { // the packets are lost
			p = newPace()
		} else {
			p = p.after(len(batch), time.Since(last))
		}
		cancel()
	}
}

// pace is what the batches so far say about the next.
type pace struct {
	size    int // bytes
	fastest time.Duration
}

func newPace() pace { return pace{minBatch, detourTimeout} }

// after returns the pace that follows a batch of n bytes.
func (p pace) after(n int, took time.Duration) pace {
	p.fastest = min(p.fastest, took)
	switch delay := took - p.fastest; {
	case delay > detourDelay:
		p.size = max(p.size/2, minBatch)
	case delay < detourDelay/2:
		p.size = min(max(p.size, 2*n), maxBatch)
	}
	return p
}

// splitDetour returns the packets of a batch, as parts of it.
func splitDetour(batch []byte) (packets [][]byte, err error) {
	const shortest = 20 // an IPv4 header
	for len(batch) >= 2 {
		end := 2 + int(binary.BigEndian.Uint16(batch))
		if end < 2+shortest || end > len(batch) {
			break
		}
		packets, batch = append(packets, batch[2:end]), batch[end:]
	}
	if len(batch) > 0 {
		return nil, errDetour
	}
	return packets, nil
}
