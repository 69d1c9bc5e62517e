package poll

import (
	"syscall"
	"time"
	"unsafe"
)

// ReadFunc reads once from a descriptor, with Call. It returns how many packets and bytes it got; packets that the kernel
// has merged count as one. ok is false after EAGAIN.
type ReadFunc func(fd uintptr) (packets, bytes int, ok bool)

// Reader reads one descriptor. It belongs to one goroutine.
type Reader struct {
	raw     syscall.RawConn
	read    ReadFunc
	pacer   pacer
	waiting bool

	waitFunc func(fd uintptr) bool // the methods as values, which would be allocated for each call
	tryFunc  func(fd uintptr)
}

// NewReader returns a Reader that calls read.
func NewReader(raw syscall.RawConn, read ReadFunc) *Reader {
	r := &Reader{raw: raw, read: read}
	r.waitFunc, r.tryFunc = r.wait, func(fd uintptr) { r.try(fd) }
	return r
}

// Try calls the ReadFunc once. The error is that of a closed descriptor.
func (r *Reader) Try() error { return r.raw.Control(r.tryFunc) }

// Wait calls the ReadFunc until it is ok. The error is that of a closed descriptor.
func (r *Reader) Wait() error { return r.raw.Read(r.waitFunc) }

func (r *Reader) try(fd uintptr) bool {
	packets, bytes, ok := r.read(fd)
	r.pacer.got(packets, bytes)
	return ok
}

// wait returns false to wait for the poller. It does so after a nap, too: the thread that naps is usually the one that
// would poll, so all other descriptors get their turn with this one.
func (r *Reader) wait(fd uintptr) bool {
	if r.waiting {
		now := time.Since(start)
		notePolled(now)
		r.pacer.woke(now)
	}
	if r.waiting = !r.try(fd); r.waiting && r.pacer.naps() {
		// Go's timers would not do: the poller rounds them up to 1 ms, and wakes for each packet meanwhile.
		length := syscall.NsecToTimespec(int64(nap))
		syscall.RawSyscall(syscall.SYS_NANOSLEEP, uintptr(unsafe.Pointer(&length)), 0, 0) // a signal may cut it short
	}
	return !r.waiting
}
