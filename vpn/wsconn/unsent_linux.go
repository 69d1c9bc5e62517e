package wsconn

import (
	"net"

	"golang.org/x/sys/unix"
)

// maxUnsent limits the bytes that wait in the kernel, which reports room below half of the limit. Data in flight does
// not count.
const maxUnsent = 8 << 10

// limitUnsent returns a function that blocks until the kernel has sent nearly all data of c, or c has failed. The
// kernel would otherwise accept megabytes. The socket option alone is not enough, because a write can add 64 KB to the
// last unsent segment. If c is nil, the function never blocks.
func limitUnsent(c *net.TCPConn) (awaitRoom func()) {
	if c == nil {
		return func() {}
	}
	raw, _ := c.SyscallConn() // fails only for a nil connection
	_ = raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent) // best effort
	})
	return func() { _ = raw.Write(writable) } // the next write reports a failure
}

// writable reports whether a write would not block. If it would, the kernel signals the end of that state to Go's
// poller.
func writable(fd uintptr) bool {
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLOUT}}, 0)
	return n > 0 || err != nil
}
