package loop

import (
	"errors"

	"golang.org/x/sys/unix"
)

// Host tells whether the host's interfaces, addresses or routes have changed. Asking it takes one system call, reading them
// dozens. It wakes nobody. A nil Host always says yes. One goroutine at a time may use it.
type Host struct{ socket int }

// WatchHost returns nil where the system does not tell of changes.
func WatchHost() *Host {
	const groups = unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR |
		unix.RTMGRP_IPV4_ROUTE | unix.RTMGRP_IPV6_ROUTE | unix.RTMGRP_IPV4_RULE | 1<<(unix.RTNLGRP_IPV6_RULE-1)
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return nil
	}
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, 0) // the least: an overflow says as much as the messages
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Groups: groups}); err != nil {
		_ = unix.Close(fd)
		return nil
	}
	return &Host{fd}
}

// maxMessages bounds one call of Changed on a host whose routes change all the time.
const maxMessages = 64

// Changed reports whether there was a change since the last call, or since WatchHost. In doubt it says yes.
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
