package poll

import (
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

// maxUnpolled is how long Call keeps using RawSyscall after the network poller last woke a Reader. Leaving the
// runtime's sysmon thread asleep for this long delays nothing, because sysmon would not poll the network any sooner.
const maxUnpolled = 10 * time.Millisecond

var (
	start  = time.Now()
	polled atomic.Int64 // time at which the process's network poller last woke a Reader, relative to the variable start
)

// notePolled records that the poller has woken a Reader. It seldom writes, because all cores read the value.
func notePolled(now time.Duration) {
	if now-time.Duration(polled.Load()) > maxUnpolled/8 {
		polled.Store(int64(now))
	}
}

// Call makes a system call that does not block, such as writev(fd, p, n), and repeats it after EINTR.
//
// Call prefers RawSyscall, because an ordinary system call wakes the runtime's sysmon thread. That thread then runs
// every 20 µs and doubles a gateway's wake-ups. However, if the network poller has not woken a Reader within
// maxUnpolled, the process is busy and needs sysmon to preempt goroutines and poll the network. Call then makes an
// ordinary system call.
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

// WakeMonitor wakes the sysmon thread by making an ordinary system call. A goroutine must call WakeMonitor if it
// computes for a long time after Call has used RawSyscall. Otherwise nothing preempts the goroutine or polls the
// network.
func WakeMonitor() { syscall.Syscall(syscall.SYS_GETPID, 0, 0, 0) }
