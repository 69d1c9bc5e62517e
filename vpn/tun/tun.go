// Package tun is the gateway's TUN device. On Linux, a [Device] is a [MultiQueue]: it exchanges super-packets of up to
// 64 KB over several queues. Package kernel makes the host forward the device's packets.
package tun

import (
	"runtime"
	"runtime/debug"

	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/packet"
)

// DefaultMTU leaves room for IPv6, UDP and WireGuard in packets of 1500 bytes.
const DefaultMTU = 1420

// MultiQueue is a tun.Device with several parallel queues, which carry super-packets prefixed with vnet headers.
type MultiQueue interface {
	wgtun.Device
	// Queues opens up to n queues and reports whether they accept UDP super-packets. It must be called only once. If it
	// returns any queues, the caller must use them instead of the device's Read and Write, and read all of them: under
	// a light load, one of them may deliver the packets of several. Closing the device closes the queues.
	Queues(n int) (queues []Queue, udp bool)
}

// Queue is one queue of a MultiQueue.
type Queue interface {
	// ReadSuper reads a vnet header and a packet into b and returns their total length. If wait is false it returns 0
	// instead of blocking. Only one goroutine may call it, which must have sent its earlier packets before it waits.
	// After Close it returns os.ErrClosed.
	ReadSuper(b []byte, wait bool) (int, error)
	// Writer returns a function that writes a vnet header and the pieces of a packet, for use by one goroutine.
	Writer() func(header *[packet.VnetSize]byte, pieces [][]byte) error
}

// MultiReader is a tun.Device whose packets several goroutines can read in parallel. No packet exceeds its MTU.
type MultiReader interface {
	wgtun.Device
	// Readers returns between 1 and n readers, which the caller must use instead of the device's Read. It must be
	// called only once. The packets of a flow come from one reader.
	Readers(n int) []Reader
}

// Reader is the Read method of a tun.Device. Only one goroutine may call it.
type Reader interface {
	Read(bufs [][]byte, sizes []int, offset int) (int, error)
}

// BufferedQueue is a Queue that can write several packets with one system call.
type BufferedQueue interface {
	// BufferedWriter is like Writer, but the packets may wait until flush is called.
	BufferedWriter() (write func(header *[packet.VnetSize]byte, pieces [][]byte) error, flush func())
}

const (
	kernelQueues = 256 // the most that Linux attaches to an interface (MAX_TAP_QUEUES)
	// memoryPerQueue is how many bytes of the process's memory limit allow one queue. The goroutines that serve a queue
	// and its sockets have buffers of up to 2 MiB, and a container may have little memory on a host with many
	// processors.
	memoryPerQueue = 16 << 20
)

// MaxQueues returns the maximum number of queues per interface: one per processor, unless the process's memory limit is
// too low.
func MaxQueues() int { return queuesFor(runtime.GOMAXPROCS(0), debug.SetMemoryLimit(-1)) }

func queuesFor(processors int, memoryLimit int64) int {
	return max(1, min(processors, int(min(memoryLimit/memoryPerQueue, kernelQueues))))
}

// BatchWriter merges packets into super-packets and writes them to one queue. It is not safe for concurrent use.
type BatchWriter struct {
	merger packet.Coalescer
	to     func(header *[packet.VnetSize]byte, pieces [][]byte) error
	flush  func() // nil if the queue is no BufferedQueue
	header [packet.VnetSize]byte
}

// NewBatchWriter returns a writer for q. udp says whether q accepts UDP super-packets.
func NewBatchWriter(q Queue, udp bool) *BatchWriter {
	w := &BatchWriter{merger: packet.Coalescer{UDP: udp}}
	if buffered, ok := q.(BufferedQueue); ok {
		w.to, w.flush = buffered.BufferedWriter()
	} else {
		w.to = q.Writer()
	}
	return w
}

// Write writes IP packets, each starting at offset in its buffer, and may modify their headers. It continues after
// errors and returns the last one.
func (w *BatchWriter) Write(packets [][]byte, offset int) (err error) {
	for _, p := range packets {
		w.merger.Add(p[offset:])
	}
	supers := w.merger.Supers()
	for i := range supers {
		supers[i].Finish(&w.header)
		if e := w.to(&w.header, supers[i].Pieces()); e != nil {
			err = e
		}
	}
	if w.flush != nil {
		w.flush()
	}
	w.merger.Reset()
	return err
}
