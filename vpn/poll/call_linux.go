package poll

import (
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

// maxUnpolled is how long after the poller last woke a Reader calls are still hidden from the scheduler. The
// monitor thread would not poll the network sooner either.
const maxUnpolled = 10 * time.Millisecond

var (
	start  = time.Now()
	polled atomic.Int64 // when the poller last woke a Reader, since start; there is one poller in a process
)

// notePolled records that the poller has woken a Reader. It seldom writes, because all cores read the value.
func notePolled(now time.Duration) {
	if now-time.Duration(polled.Load()) > maxUnpolled/8 {
		polled.Store(int64(now))
	}
}

// Call makes a system call that does not block, such as writev(fd, p, n), and repeats it after EINTR.
//
// An ordinary call wakes the runtime's monitor thread, which then looks around every 20 µs: that doubles the wake-ups of a
// gateway. So Call hides from the scheduler while the poller has its turns. Otherwise the process is busy, and needs the
// monitor to preempt goroutines and to poll the network.
func Call(trap, fd uintptr, p unsafe.Pointer, n, flags uintptr) (int, syscall.Errno) {
	for {
		var result uintptr
		var errno syscall.Errno
		if time.Since(start)-time.Duration(polled.Load()) < maxUnpolled {
			result, _, errno = syscall.RawSyscall6(trap, fd, uintptr(p), n, flags, 0, 0)
		} else {
			result, _, errno = syscall.Syscall6(trap, fd, uintptr(p), n, flags, 0, 0)
		}
		if errno != syscall.EINTR {
			return int(result), errno
		}
	}
}

// WakeMonitor makes an ordinary system call. A goroutine that computes for long after a hidden call needs that, or nothing
// preempts it or polls the network.
func WakeMonitor() { syscall.Syscall(syscall.SYS_GETPID, 0, 0, 0) }
