package poll

import (
	"runtime"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// minimum length of a measurement; the CPU time of other threads may lag by a scheduler tick
	loadPeriod = 50 * time.Millisecond

	// Shares of the available CPU time, in percent. The gap between them allows for the time that naps save.
	busyFrom  = 60
	busyUntil = 40
)

// processLoad is shared by all readers, because they share the processors.
var processLoad load

// load tracks whether the process is short of CPU time. The zero value is ready to use.
type load struct {
	busy  atomic.Bool
	began atomic.Int64 // start of the current measurement, relative to the variable start; written under mu

	mu   sync.Mutex    // guards the field below
	used time.Duration // CPU time of the process at the start of the measurement
}

// isBusy reports whether the process was short of CPU time in the last measurement.
func (l *load) isBusy(now time.Duration) bool {
	if now-time.Duration(l.began.Load()) >= loadPeriod && l.mu.TryLock() {
		l.measure(now, cpuTime(), runtime.GOMAXPROCS(0))
		l.mu.Unlock()
	}
	return l.busy.Load()
}

// measure ends the current measurement, unless another reader has just done so. used is the CPU time of the process so
// far. Called with mu held.
func (l *load) measure(now, used time.Duration, processors int) {
	period := now - time.Duration(l.began.Load())
	if period < loadPeriod {
		return
	}
	percent := (used - l.used) / (period / 100) / time.Duration(processors)
	l.busy.Store(percent >= busyFrom || (percent >= busyUntil && l.busy.Load()))
	l.began.Store(int64(now))
	l.used = used
}

// cpuTime returns the CPU time of the process, or 0 if the system refuses the call. It does not wake the sysmon thread;
// see Call.
func cpuTime() time.Duration {
	var t unix.Timespec
	_, _, _ = unix.RawSyscall(unix.SYS_CLOCK_GETTIME, unix.CLOCK_PROCESS_CPUTIME_ID, uintptr(unsafe.Pointer(&t)), 0)
	return time.Duration(t.Nano())
}
