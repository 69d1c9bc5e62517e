package udp

import (
	"encoding/binary"
	"net"
	"net/netip"
	"strconv"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/poll"
)

// Message is struct mmsghdr (linux/socket.h).
type Message struct {
	unix.Msghdr
	N uint32 // bytes received or sent
}

// ReceiveMessages fills leading messages from the socket fd without waiting, and returns their number. The number is
// valid only if errno is 0. messages must not be empty.
func ReceiveMessages(fd uintptr, messages []Message) (n int, errno syscall.Errno) {
	first := &messages[0]
	n, errno = poll.Call(unix.SYS_RECVMMSG, fd, unsafe.Pointer(first), uintptr(len(messages)), unix.MSG_DONTWAIT)
	if errno != unix.ENOSYS && errno != unix.EPERM { // a sandbox may lack the call, or forbid it
		return n, errno
	}
	size, errno := poll.Call(unix.SYS_RECVMSG, fd, unsafe.Pointer(&first.Msghdr), unix.MSG_DONTWAIT, 0)
	first.N = uint32(size)
	return 1, errno
}

// Sockaddr is a struct sockaddr_in or sockaddr_in6. Unlike unix.Sockaddr, it needs no allocation.
type Sockaddr struct{ raw unix.RawSockaddrInet6 }

// Attach makes a the place for the sender's address of a message that is to be received.
func (a *Sockaddr) Attach(h *unix.Msghdr) {
	h.Name = (*byte)(unsafe.Pointer(&a.raw))
	h.Namelen = unix.SizeofSockaddrInet6
}

// Address sets a, and makes it the destination of a message. It fails only for an unknown IPv6 zone.
func (a *Sockaddr) Address(h *unix.Msghdr, to netip.AddrPort) error {
	a.Attach(h)
	if to.Addr().Is4() {
		*a.four() = unix.RawSockaddrInet4{Family: unix.AF_INET, Addr: to.Addr().As4()}
		h.Namelen = unix.SizeofSockaddrInet4
	} else {
		scope, err := scopeOf(to.Addr())
		if err != nil {
			return err
		}
		a.raw = unix.RawSockaddrInet6{Family: unix.AF_INET6, Addr: to.Addr().As16(), Scope_id: scope}
	}
	binary.BigEndian.PutUint16(a.port(), to.Port())
	return nil
}

// AddrPort returns the address. The zone of a link-local address is the index of its interface.
func (a *Sockaddr) AddrPort() netip.AddrPort {
	port := binary.BigEndian.Uint16(a.port())
	if a.raw.Family == unix.AF_INET {
		return netip.AddrPortFrom(netip.AddrFrom4(a.four().Addr), port)
	}
	addr := netip.AddrFrom16(a.raw.Addr)
	if a.raw.Scope_id != 0 {
		addr = addr.WithZone(strconv.Itoa(int(a.raw.Scope_id)))
	}
	return netip.AddrPortFrom(addr, port)
}

func (a *Sockaddr) four() *unix.RawSockaddrInet4 {
	return (*unix.RawSockaddrInet4)(unsafe.Pointer(&a.raw))
}

// port returns the bytes of the port, which both families have at the same place.
func (a *Sockaddr) port() []byte { return (*[2]byte)(unsafe.Pointer(&a.raw.Port))[:] }

// scopeOf is the index of the interface that a link-local address refers to, by number or name.
func scopeOf(addr netip.Addr) (uint32, error) {
	zone := addr.Zone()
	if zone == "" {
		return 0, nil
	}
	if n, err := strconv.ParseUint(zone, 10, 32); err == nil {
		return uint32(n), nil
	}
	i, err := net.InterfaceByName(zone)
	if err != nil {
		return 0, err
	}
	return uint32(i.Index), nil
}
