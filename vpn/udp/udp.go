// Package udp has UDP sockets that read and write many datagrams with one system call.
package udp

import "golang.zx2c4.com/wireguard/conn"

// SegmentBind is a conn.Bind that can also return datagrams as the kernel has merged them (UDP_GRO), without copying.
type SegmentBind interface {
	conn.Bind
	// SegmentSockets returns sockets to use instead of the receive functions from Open. Call it once after Open. Each shard has
	// one socket per address family; those of shard i start at index i*families.
	SegmentSockets() (sockets []Socket, families int)
}

// Socket is read by one goroutine.
type Socket interface {
	// Receive fills buffers and returns how many it filled. It returns the same errors as a conn.ReceiveFunc.
	Receive([]Segments) (int, error)
	// Congested reports whether the last Receive left so many datagrams waiting that the socket's buffer may soon overflow.
	Congested() bool
}

// Segments is a buffer with consecutive datagrams from one sender.
type Segments struct {
	Buffer []byte // provided by the reader
	N      int    // bytes used in Buffer
	Size   int    // size of each datagram except the last, which may be shorter
	From   conn.Endpoint
}

// maxBuffers is how many buffers Receive fills at most.
const maxBuffers = 8

// NewSegments returns as many buffers as Receive fills at once, each as large as a datagram may be.
func NewSegments() []Segments {
	batch := make([]Segments, maxBuffers)
	for i := range batch {
		batch[i].Buffer = make([]byte, 1<<16)
	}
	return batch
}
