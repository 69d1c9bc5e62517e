package poll

import (
	"syscall"
	"time"
	"unsafe"
)

// ReadFunc reads once from a descriptor, with Call. It returns how many packets and bytes it got; packets that the
// kernel has merged count as one. ok is false after EAGAIN.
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
	r.waitFunc = r.wait
	r.tryFunc = func(fd uintptr) { r.try(fd) }
	return r
}

// Try calls the ReadFunc once. It fails only if the descriptor is closed.
func (r *Reader) Try() error { return r.raw.Control(r.tryFunc) }

// Wait calls the ReadFunc until it returns ok. It fails only if the descriptor is closed, or its read deadline has
// passed.
func (r *Reader) Wait() error {
	err := r.raw.Read(r.waitFunc)
	r.waiting = false // a deadline ends the wait without the network poller
	return err
}

func (r *Reader) try(fd uintptr) bool {
	packets, bytes, ok := r.read(fd)
	r.pacer.got(packets, bytes)
	return ok
}

// wait is the callback for RawConn.Read. If there is no data, it returns false so that the goroutine waits in the
// network poller. It also returns false after a nap (see pacer) instead of reading again, so that the poller gets to
// run. The napping thread is usually the thread that polls, so no other descriptor was polled during the nap.
func (r *Reader) wait(fd uintptr) bool {
	if r.waiting {
		now := time.Since(start)
		notePolled(now)
		if processLoad.isBusy(now) {
			r.pacer.woke(now)
		} else { // a nap saves CPU time at the cost of latency
			r.pacer = pacer{}
		}
	}
	r.waiting = !r.try(fd)
	if r.waiting && r.pacer.naps() {
		// Go's timers are unsuitable: the poller rounds them up to 1 ms, and wakes for each packet meanwhile.
		length := syscall.NsecToTimespec(int64(nap))
		syscall.RawSyscall(syscall.SYS_NANOSLEEP, uintptr(unsafe.Pointer(&length)), 0, 0) // a signal may cut it short
	}
	return !r.waiting
}

const (
	nap    = 150 * time.Microsecond // the kernel's timer slack adds 50 µs
	dense  = 150 * time.Microsecond // maximum mean packet spacing at which a nap can batch packets
	sparse = 600 * time.Microsecond // a longer gap between wake-ups means that the stream has paused
	bulk   = 32 << 10               // a read of this many bytes is worth a wake-up of its own

	roundLength = 32   // wake-ups per measurement round
	maxPatience = 1024 // maximum backoff, in rounds
)

// pacer decides whether a reader that found no data sleeps briefly (naps) before it waits, so that the next packets are
// read as a batch. The pacer measures a fixed number of wake-ups at a time, called a round. It starts the naps after a
// round in which packets arrived at short intervals, but each wake-up read only a few of them. The naps continue as
// long as they produce batches and the stream keeps its rate. If the sender waits for replies, naps slow the stream
// down. The pacer then backs off, and each such failure makes the backoff four times as long. The zero value is ready
// to use. A Reader uses its pacer only while the process is short of CPU time; see load.
type pacer struct {
	wokeAt time.Duration
	bytes  int // bytes read since wokeAt

	began          time.Duration // start of the current round
	wakes, packets int           // wake-ups and packets in the current round

	spacing  time.Duration // mean packet spacing before the naps began; 0: not napping
	patience int           // length of the backoff after the last failure, in rounds
	left     int           // remaining rounds of the backoff
}

// got records a read.
func (p *pacer) got(packets, bytes int) {
	p.packets += packets
	p.bytes += bytes
}

// woke records the end of a wait.
func (p *pacer) woke(now time.Duration) {
	p.wakes++
	steady := now-p.wokeAt < sparse && p.bytes < bulk
	p.wokeAt = now
	p.bytes = 0
	switch {
	case !steady:
		p.spacing = 0
	case p.wakes < roundLength:
		return
	default:
		p.endRound((now - p.began) / time.Duration(max(p.packets, 1)))
	}
	p.began = now
	p.wakes, p.packets = 0, 0
}

// endRound evaluates a round whose packets had the given mean spacing.
func (p *pacer) endRound(spacing time.Duration) {
	switch {
	case p.spacing == 0 && p.left > 0:
		p.left--
	case p.spacing == 0:
		if spacing <= dense {
			p.spacing = spacing
		}
	case p.packets >= roundLength*3/2 && spacing <= p.spacing*4/3:
		p.patience /= 4
	default:
		p.patience = min(max(4*p.patience, 1), maxPatience)
		p.spacing = 0
		p.left = p.patience
	}
}

// naps reports whether to nap before the next wait. Now and then it skips a nap. During the naps, another thread may
// have taken over polling the network, and each packet would wake that thread needlessly. Skipping a nap lets the
// reader's goroutine move to that thread.
func (p *pacer) naps() bool { return p.spacing > 0 && p.bytes < bulk && p.wakes%(roundLength/2) != 0 }
