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

// kindFallback is the mesh call that carries packets while the trunk to a gateway is down. Each packet has a 2-byte length
// prefix.
const kindFallback mesh.Message[[]byte] = "detour"

// Packets share the mesh connection with heartbeats and must not delay them. So only one batch is in flight at a time, and its
// size adapts to the delay that it causes, as in LEDBAT (RFC 6817).
const (
	fallbackQueue     = 128 << 10 // bytes queued; further packets are dropped
	minBatch          = 4 << 10   // bytes
	maxBatch          = mesh.MaxMessage
	fallbackDelay     = 50 * time.Millisecond // tolerated delay above the fastest batch
	fallbackIdleReset = 10 * time.Second      // idle time after which pacing restarts, as the route may have changed
	fallbackTimeout   = 5 * time.Second       // for one batch
)

var errMalformedBatch = errors.New("malformed batch of packets")

// meshFallback carries packets to one gateway over the mesh connection while the trunk is down.
type meshFallback struct {
	send    func(ctx context.Context, batch []byte) error // returns when the batch has arrived
	waiting chan struct{}                                 // capacity 1

	mu    sync.Mutex // guards the field below
	queue []byte     // encoded as a batch
}

func newMeshFallback(send func(context.Context, []byte) error) *meshFallback {
	return &meshFallback{send: send, waiting: make(chan struct{}, 1)}
}

// put queues a packet, and returns false if it does not fit. The engine calls it through [vpn.Trunk].
func (d *meshFallback) put(packet []byte) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if n := 2 + len(packet); n > maxBatch || len(d.queue)+n > fallbackQueue {
		return false
	}
	d.queue = append(binary.BigEndian.AppendUint16(d.queue, uint16(len(packet))), packet...)
	loop.Wake(d.waiting)
	return true
}

// take moves the oldest queued packets to batch: at least one, and as many as fit into size bytes.
func (d *meshFallback) take(batch []byte, size int) []byte {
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

func (d *meshFallback) run(ctx context.Context) {
	var batch []byte
	var p pace
	var last time.Time
	for loop.Wait(ctx, d.waiting, nil) {
		if time.Since(last) > fallbackIdleReset {
			p = newPace()
		}
		if batch = d.take(batch[:0], p.size); len(batch) == 0 {
			continue
		}
		last = time.Now()
		call, cancel := context.WithTimeout(ctx, fallbackTimeout)
		if err := d.send(call, batch); err != nil { // the packets are lost
			p = newPace()
		} else {
			p = p.after(len(batch), time.Since(last))
		}
		cancel()
	}
}

// pace is the congestion control state that determines the size of the next batch.
type pace struct {
	size    int // bytes
	fastest time.Duration
}

func newPace() pace { return pace{minBatch, fallbackTimeout} }

// after returns the updated pace after a batch of n bytes.
func (p pace) after(n int, took time.Duration) pace {
	p.fastest = min(p.fastest, took)
	switch delay := took - p.fastest; {
	case delay > fallbackDelay:
		p.size = max(p.size/2, minBatch)
	case delay < fallbackDelay/2:
		p.size = min(max(p.size, 2*n), maxBatch)
	}
	return p
}

// splitBatch returns the packets of a batch. They alias batch.
func splitBatch(batch []byte) (packets [][]byte, err error) {
	const shortest = 20 // an IPv4 header
	for len(batch) >= 2 {
		end := 2 + int(binary.BigEndian.Uint16(batch))
		if end < 2+shortest || end > len(batch) {
			break
		}
		packets, batch = append(packets, batch[2:end]), batch[end:]
	}
	if len(batch) > 0 {
		return nil, errMalformedBatch
	}
	return packets, nil
}
