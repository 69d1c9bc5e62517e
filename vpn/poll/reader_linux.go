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

	waitFunc func(fd uintptr) bool // method values, cached to avoid an allocation per call
	tryFunc  func(fd uintptr)
}

// NewReader returns a Reader that calls read.
func NewReader(raw syscall.RawConn, read ReadFunc) *Reader {
	r := &Reader{raw: raw, read: read}
	r.waitFunc, r.tryFunc = r.wait, func(fd uintptr) { r.try(fd) }
	return r
}

// Try calls the ReadFunc once. It fails only if the descriptor is closed.
func (r *Reader) Try() error { return r.raw.Control(r.tryFunc) }

// Wait calls the ReadFunc until it returns ok. It fails only if the descriptor is closed.
func (r *Reader) Wait() error { return r.raw.Read(r.waitFunc) }

func (r *Reader) try(fd uintptr) bool {
	packets, bytes, ok := r.read(fd)
	r.pacer.got(packets, bytes)
	return ok
}

// wait is the callback for RawConn.Read; it returns false to wait for the poller. It does so even after a nap: the napping
// thread is usually the polling thread, so this lets all other descriptors be polled too.
func (r *Reader) wait(fd uintptr) bool {
	if r.waiting {
		now := time.Since(start)
		notePolled(now)
		r.pacer.woke(now)
	}
	if r.waiting = !r.try(fd); r.waiting && r.pacer.naps() {
		// Go's timers are unsuitable: the poller rounds them up to 1 ms, and wakes for each packet meanwhile.
		length := syscall.NsecToTimespec(int64(nap))
		syscall.RawSyscall(syscall.SYS_NANOSLEEP, uintptr(unsafe.Pointer(&length)), 0, 0) // a signal may cut it short
	}
	return !r.waiting
}
