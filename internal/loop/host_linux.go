package loop

import (
	"errors"

	"golang.org/x/sys/unix"
)

// Host detects changes to the host's interfaces, addresses and routes. A check takes one system call, whereas reading the
// configuration takes dozens. Host sends no notifications, so the caller must poll Changed. A nil Host always reports a change.
// Host is not safe for concurrent use.
type Host struct{ socket int }

// WatchHost starts watching for changes. It returns nil if the system cannot report them.
func WatchHost() *Host {
	const groups = unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR |
		unix.RTMGRP_IPV4_ROUTE | unix.RTMGRP_IPV6_ROUTE | unix.RTMGRP_IPV4_RULE | 1<<(unix.RTNLGRP_IPV6_RULE-1)
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return nil
	}
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, 0) // use the smallest buffer: an overflow also signals a change
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Groups: groups}); err != nil {
		_ = unix.Close(fd)
		return nil
	}
	return &Host{fd}
}

// maxMessages limits the messages read by one call of Changed, in case the host's routes change constantly.
const maxMessages = 64

// Changed reports whether there was a change since the last call, or since WatchHost. It returns true if it cannot tell.
func (h *Host) Changed() bool {
	if h == nil {
		return true
	}
	var start [1]byte // the kernel drops the rest of a message
	for n := range maxMessages {
		if _, err := unix.Read(h.socket, start[:]); errors.Is(err, unix.EAGAIN) {
			return n > 0
		}
	}
	return true
}

// Close frees the socket. It must be called once.
func (h *Host) Close() {
	if h != nil {
		_ = unix.Close(h.socket)
	}
}
