//go:build !windows

package rpc

import (
	"errors"
	"net"

	"golang.org/x/sys/unix"
)

// hungUp reports whether the peer has closed c, even if unread data remains. It does not block.
func hungUp(c *net.UnixConn) (yes bool) {
	raw, err := c.SyscallConn()
	if err != nil {
		return true
	}
	err = raw.Control(func(fd uintptr) {
		p := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		_, err := unix.Poll(p, 0)
		yes = err == nil && p[0].Revents&unix.POLLHUP != 0
	})
	return yes || errors.Is(err, net.ErrClosed)
}
