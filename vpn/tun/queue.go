package tun

import (
	"runtime"

	"golang.zx2c4.com/wireguard/tun"
)

// MultiQueue is a tun.Device with several parallel queues, which carry super-packets prefixed with vnet headers.
type MultiQueue interface {
	tun.Device
	// Queues opens up to n queues and reports whether they accept UDP super-packets. It is called once. If it returns any
	// queues, they replace Read and Write. Close closes them.
	Queues(n int) (queues []Queue, udp bool)
}

// Queue is one queue of a MultiQueue.
type Queue interface {
	// ReadSuper reads a vnet header and a packet into b and returns their total length. If wait is false it returns 0 instead of
	// blocking. Only one goroutine may call it. After Close it returns os.ErrClosed.
	ReadSuper(b []byte, wait bool) (int, error)
	// Writer returns a function that writes a vnet header and the pieces of a packet, for use by one goroutine.
	Writer() func(header *[VnetSize]byte, pieces [][]byte) error
}

// MaxQueues returns the maximum number of queues per interface: one per processor, up to eight.
func MaxQueues() int { return max(1, min(runtime.GOMAXPROCS(0), 8)) }

// BatchWriter merges packets into super-packets and writes them to one queue. It is not safe for concurrent use.
type BatchWriter struct {
	coalescer
	to     func(header *[VnetSize]byte, pieces [][]byte) error
	header [VnetSize]byte
}

// NewBatchWriter returns a writer for q. udp says whether q accepts UDP super-packets.
func NewBatchWriter(q Queue, udp bool) *BatchWriter {
	return &BatchWriter{coalescer: coalescer{udp: udp}, to: q.Writer()}
}

// Write writes IP packets, each starting at offset in its buffer, and may modify their headers. It continues after errors and
// returns the last one.
func (w *BatchWriter) Write(packets [][]byte, offset int) (err error) {
	for _, p := range packets {
		w.add(p[offset:])
	}
	for i := range w.supers[:w.n] {
		s := &w.supers[i]
		s.finish().put(&w.header)
		if e := w.to(&w.header, s.pieces); e != nil {
			err = e
		}
	}
	w.reset()
	return err
}
