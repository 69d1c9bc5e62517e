package netmon

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// Topic selects the changes that a Monitor reports.
type Topic struct {
	protocol int
	groups   []int
}

// The topics. Only Nftables needs CAP_NET_ADMIN.
var (
	// Links covers the interfaces.
	Links = Topic{unix.NETLINK_ROUTE, []int{unix.RTNLGRP_LINK}}

	// Network covers interfaces, addresses, routes, policy rules and forwarding.
	Network = Topic{unix.NETLINK_ROUTE, []int{
		unix.RTNLGRP_LINK, unix.RTNLGRP_IPV6_IFINFO,
		unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV4_NETCONF,
		unix.RTNLGRP_IPV6_IFADDR, unix.RTNLGRP_IPV6_ROUTE, unix.RTNLGRP_IPV6_RULE, unix.RTNLGRP_IPV6_NETCONF,
	}}

	// Nftables covers all tables of nftables.
	Nftables = Topic{unix.NETLINK_NETFILTER, []int{unix.NFNLGRP_NFTABLES}}
)

// Monitor receives the kernel's notifications. The caller either waits for them with Listen, or polls Changed.
type Monitor struct{ socket *os.File }

// Subscribe returns a Monitor for the calling thread's network namespace.
func Subscribe(t Topic) (*Monitor, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, t.protocol)
	if err != nil {
		return nil, fmt.Errorf("watch the network: %w", err)
	}
	address := new(unix.SockaddrNetlink)
	for _, g := range t.groups {
		address.Groups |= 1 << (g - 1)
	}
	if err := unix.Bind(fd, address); err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("watch the network: %w", err)
	}
	return &Monitor{os.NewFile(uintptr(fd), "netlink")}, nil
}

// Poll returns a Monitor of the topic Network, for Changed. It returns nil if the system cannot report changes.
func Poll() *Monitor {
	m, err := Subscribe(Network)
	if err != nil {
		return nil
	}
	// Use the smallest buffer: an overflow also signals a change.
	m.control(func(fd int) { _ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, 0) })
	return m
}

// control calls f unless m is closed.
func (m *Monitor) control(f func(fd int)) {
	if raw, err := m.socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { f(int(fd)) })
	}
}

// maxMessages limits the messages read by one call of Changed, in case the host's routes change constantly.
const maxMessages = 64

// Changed reports whether there was a change since the last call, or since the subscription. It returns true if it cannot tell, as
// for a nil Monitor. It takes one system call, whereas reading the configuration takes dozens.
func (m *Monitor) Changed() bool {
	if m == nil {
		return true
	}
	changed := true
	m.control(func(fd int) {
		var start [1]byte // the kernel drops the rest of a message
		for n := range maxMessages {
			if _, err := unix.Read(fd, start[:]); errors.Is(err, unix.EAGAIN) {
				changed = n > 0
				return
			}
		}
	})
	return changed
}

// Event is one notification.
type Event struct {
	Lost bool // the socket has overflowed, so anything may have changed
	Link int  // index of the interface that was added, changed or removed; 0 for other changes
	Up   bool // the interface is up
}

// overflowPause lets a burst of changes pass.
const overflowPause = 30 * time.Millisecond

// Listen calls handle for each notification, until Close.
//
// Listen skips the announcements of addresses with the "deprecated" flag, because renewing a virtual address causes several of them
// per second. That hides no new address, whose route has a separate notification.
func (m *Monitor) Listen(handle func(Event)) {
	var start [unix.NLMSG_HDRLEN + unix.SizeofIfInfomsg]byte
	order, body := binary.NativeEndian, start[unix.NLMSG_HDRLEN:]
	for {
		_, err := m.socket.Read(start[:])
		switch kind := order.Uint16(start[4:]); {
		case errors.Is(err, os.ErrClosed):
			return
		case err != nil:
			time.Sleep(overflowPause)
			m.Changed() // discards notifications that are older than the loss
			handle(Event{Lost: true})
		case kind == unix.RTM_NEWADDR && body[2]&unix.IFA_F_DEPRECATED != 0: // ifa_flags
		case kind == unix.RTM_NEWLINK || kind == unix.RTM_DELLINK:
			handle(Event{Link: int(order.Uint32(body[4:])), Up: order.Uint32(body[8:])&unix.IFF_UP != 0}) // ifi_index, ifi_flags
		default:
			handle(Event{})
		}
	}
}

// Close frees the socket, and ends Listen. m may be nil.
func (m *Monitor) Close() {
	if m != nil {
		_ = m.socket.Close()
	}
}
