package host

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// settleTime is the debounce delay for the messages of one change, such as an address and its routes.
const settleTime = 20 * time.Millisecond

// Watch calls changed whenever the host's addresses or main-table routes change, and returns nil when ctx is done. It ignores
// lease renewals and the interface named ignore. It needs no privileges.
func Watch(ctx context.Context, ignore string, changed func()) error {
	events, err := subscribe()
	if err != nil {
		return err
	}
	defer events.close()
	last, err := describeNetwork(ignore)
	if err != nil {
		return err
	}
	for {
		if _, err := events.wait(ctx, time.Time{}); err != nil || ctx.Err() != nil {
			return err
		}
		// A read error means that the network is changing right now.
		if now, err := describeNetwork(ignore); err != nil || !slices.Equal(now, last) {
			last = now
			changed()
		}
	}
}

// describeNetwork lists the host's usable addresses and its routes.
func describeNetwork(ignore string) (lines []string, err error) {
	n, err := readNetwork(ignore)
	return n.describe(ignore), err
}

// subscription receives the kernel's messages about links, addresses, routes and rules. Their content is not used.
type subscription struct{ socket *os.File }

func subscribe() (subscription, error) {
	const groups = unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR |
		unix.RTMGRP_IPV4_ROUTE | unix.RTMGRP_IPV6_ROUTE | unix.RTMGRP_IPV4_RULE | 1<<(unix.RTNLGRP_IPV6_RULE-1)
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return subscription{}, fmt.Errorf("watch the network: %w", err)
	}
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Groups: groups}); err != nil {
		_ = unix.Close(fd)
		return subscription{}, fmt.Errorf("watch the network: %w", err)
	}
	return subscription{os.NewFile(uintptr(fd), "netlink")}, nil
}

func (s subscription) close() { _ = s.socket.Close() }

// wait reports whether a message arrives before the deadline (zero: none) and before ctx ends.
func (s subscription) wait(ctx context.Context, deadline time.Time) (changed bool, err error) {
	defer context.AfterFunc(ctx, s.close)()
	var start [1]byte // the kernel drops the rest of a message
	for {
		_ = s.socket.SetReadDeadline(deadline) // fails only if the socket is closed, and then Read fails too
		_, err := s.socket.Read(start[:])
		switch {
		case ctx.Err() != nil:
			return false, nil
		case errors.Is(err, os.ErrDeadlineExceeded):
			return changed, nil
		case err != nil && !errors.Is(err, unix.ENOBUFS): // an overflow also signals a change
			return false, fmt.Errorf("watch the network: %w", err)
		case !changed:
			changed, deadline = true, time.Now().Add(settleTime)
		}
	}
}
