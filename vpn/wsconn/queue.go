package wsconn

import (
	"encoding/binary"
	"math"
	"slices"
	"sync"
	"time"
)

const (
	maxQueued = 8 // maximum number of messages that wait for the connection

	// minDropped is the size in bytes of the smallest datagram that is dropped for its delay. Handshakes, keystrokes
	// and TCP's acknowledgements are smaller, and their loss would slow down no sender.
	minDropped = 512
)

// Queue holds the datagrams that wait for one connection. It can be filled before the connection is open.
//
// A TCP sender in the tunnel speeds up until a packet is lost, and the WebSocket loses none. So the queue drops
// datagrams once they have to wait. Otherwise one transfer would fill the queue, and delay all other flows of the
// device.
type Queue struct {
	filled chan struct{} // capacity 1

	mu       sync.Mutex // guards the fields below
	messages []message
	codel    codel
}

type message struct {
	data   []byte    // a prefix of a pooled buffer
	queued time.Time // of its first datagram
}

// NewQueue returns an empty queue.
func NewQueue() *Queue { return &Queue{filled: make(chan struct{}, 1)} }

// Send copies datagrams into the queue. It never blocks: like a router, it drops datagrams when the queue is full (512
// KiB).
func (q *Queue) Send(datagrams [][]byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, d := range datagrams {
		size := prefixSize + len(d)
		if n := len(q.messages); n == 0 || len(q.messages[n-1].data)+size > maxMessage {
			if n == maxQueued || size > maxMessage {
				continue
			}
			q.messages = append(q.messages, message{buffers.Get().(*buffer)[:0], time.Now()})
		}
		last := &q.messages[len(q.messages)-1]
		last.data = append(binary.BigEndian.AppendUint16(last.data, uint16(len(d))), d...)
	}
	select {
	case q.filled <- struct{}{}:
	default:
	}
}

// take removes and returns the oldest message, or nil. The message lacks the datagrams that were dropped for their
// delay.
func (q *Queue) take() []byte {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.messages) > 0 {
		m := q.messages[0]
		now := time.Now()
		q.messages = slices.Delete(q.messages, 0, 1)
		q.codel.observe(now, now.Sub(m.queued))
		for at := 0; at < len(m.data) && q.codel.due(now); {
			size := int(binary.BigEndian.Uint16(m.data[at:]))
			if end := at + prefixSize + size; size < minDropped {
				at = end
			} else {
				m.data = slices.Delete(m.data, at, end)
				q.codel.dropped()
			}
		}
		if len(m.data) > 0 {
			return m.data
		}
		release(m.data)
	}
	q.codel.observe(time.Time{}, 0)
	return nil
}

const (
	codelTarget   = 10 * time.Millisecond  // the delay that may last
	codelInterval = 100 * time.Millisecond // how long a longer delay may last; a usual round trip
)

// codel decides when a queue drops, by the control law of CoDel (RFC 8289). Drops begin when the delay has exceeded
// codelTarget for codelInterval, and become more frequent until the delay falls below codelTarget. Unlike CoDel, it
// then forgets their frequency.
type codel struct {
	next  time.Time // of the next drop; zero while the delay is below codelTarget
	count int       // drops since the delay was below codelTarget
}

// observe records how long a message has waited.
func (c *codel) observe(now time.Time, delay time.Duration) {
	switch {
	case delay < codelTarget:
		*c = codel{}
	case c.next.IsZero():
		c.next = now.Add(codelInterval)
	case now.Sub(c.next) > codelInterval: // drops that were missed, as in a stall, are not made up for
		c.next = now
	}
}

// due reports whether a datagram should be dropped.
func (c *codel) due(now time.Time) bool { return !c.next.IsZero() && !now.Before(c.next) }

// dropped schedules the next drop.
func (c *codel) dropped() {
	c.count++
	c.next = c.next.Add(time.Duration(float64(codelInterval) / math.Sqrt(float64(c.count))))
}
