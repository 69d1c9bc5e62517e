//go:build unix

package netstack

import (
	"errors"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"runtime"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/packet"
)

var noRouteErrors = []error{unix.ENETUNREACH, unix.EHOSTUNREACH, unix.EHOSTDOWN, unix.EADDRNOTAVAIL, unix.EAFNOSUPPORT}

func isRefusal(err error) bool { return errors.Is(err, unix.ECONNREFUSED) }

// forbidBroadcast clears SO_BROADCAST, which package net sets on every UDP socket. A broadcast would reach the host's
// own services.
func forbidBroadcast(fd uintptr) error {
	return unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_BROADCAST, 0)
}

func reportRefusals(syscall.Conn) {}

// awaitReadable blocks until the socket is readable, or returns the socket's pending error.
func awaitReadable(raw syscall.RawConn) (err error) {
	failed := raw.Read(func(fd uintptr) bool {
		for err = unix.EINTR; err == unix.EINTR; {
			_, _, err = unix.Recvfrom(int(fd), make([]byte, 1), unix.MSG_PEEK)
		}
		return err != unix.EAGAIN
	})
	if failed != nil {
		return failed
	}
	return err
}

// writeDatagram sends on a connected socket, and fails rather than wait for room.
func writeDatagram(c net.Conn, data []byte) error {
	socket, ok := c.(syscall.Conn)
	if !ok {
		_, err := c.Write(data)
		return err
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return err
	}
	failed := raw.Write(func(fd uintptr) bool {
		_, err = unix.Write(int(fd), data)
		return true
	})
	return errors.Join(failed, err)
}

// descriptorLimit returns how many files this process may open.
func descriptorLimit() int {
	var limit unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &limit) != nil {
		return math.MaxInt32
	}
	return int(min(limit.Cur, math.MaxInt32))
}

// unixSocket is an unconnected socket for ICMP. On Linux it preserves the ipFields and receives ICMP errors.
type unixSocket struct {
	file   *os.File
	raw    syscall.RawConn
	fields ipFields // last values set; guarded by the lock of raw.Write
}

func openUnix(family netip.Addr, kind, protocol int) (*unixSocket, error) {
	syscall.ForkLock.RLock()
	fd, err := unix.Socket(packet.ByFamily(family, unix.AF_INET, unix.AF_INET6), kind, protocol)
	if err == nil {
		unix.CloseOnExec(fd)
	}
	syscall.ForkLock.RUnlock()
	if err != nil {
		return nil, routeError(os.NewSyscallError("socket", err))
	}
	if err := unix.SetNonblock(fd, true); err != nil {
		unix.Close(fd)
		return nil, err
	}
	prepareSocket(fd, family)
	s := &unixSocket{file: os.NewFile(uintptr(fd), "socket")}
	s.raw, _ = s.file.SyscallConn() // fails only without a file
	return s, nil
}

func (s *unixSocket) send(data []byte, to netip.AddrPort, fields ipFields) (err error) {
	var address unix.Sockaddr
	if to.Addr().Is4() {
		address = &unix.SockaddrInet4{Addr: to.Addr().As4(), Port: int(to.Port())}
	} else {
		address = &unix.SockaddrInet6{Addr: to.Addr().As16(), Port: int(to.Port())}
	}
	failed := s.raw.Write(func(fd uintptr) bool {
		setFields(int(fd), to.Addr(), &s.fields, fields)
		// Retry once: the first error may belong to an earlier datagram to another peer.
		if err = unix.Sendto(int(fd), data, 0, address); err != nil && err != unix.EAGAIN {
			err = unix.Sendto(int(fd), data, 0, address)
		}
		return true
	})
	if failed != nil {
		err = failed
	}
	return routeError(err)
}

func (s *unixSocket) receive(deliver func(inboundMessage)) {
	for {
		var b *[1 << 16]byte
		var a inboundMessage
		err := s.raw.Read(func(fd uintptr) (ok bool) {
			b = datagrams.Get().(*[1 << 16]byte)
			if a, ok = readUnix(int(fd), b[:]); !ok {
				datagrams.Put(b)
			}
			return ok
		})
		if err != nil {
			return
		}
		if a.peer.IsValid() {
			deliver(a) // outside raw.Read, because close waits for Read
		}
		datagrams.Put(b)
	}
}

// classControlSize is the room for a control message with a traffic class, in bytes.
const classControlSize = 24

// readUnix reads a datagram or an ICMP error. It returns false if nothing is queued. If the returned message has no
// peer, the caller must ignore it.
func readUnix(fd int, b []byte) (inboundMessage, bool) {
	var control [classControlSize]byte
	n, controlLen, _, from, err := unix.Recvmsg(fd, b, control[:], 0)
	if err == nil {
		return inboundMessage{peer: addrPortOf(from), data: b[:n], class: classIn(control[:controlLen])}, true
	}
	a, ok := readICMPError(fd, b)
	return a, ok || err != unix.EAGAIN
}

func addrPortOf(address unix.Sockaddr) netip.AddrPort {
	switch a := address.(type) {
	case *unix.SockaddrInet4:
		return netip.AddrPortFrom(netip.AddrFrom4(a.Addr), uint16(a.Port))
	case *unix.SockaddrInet6:
		return netip.AddrPortFrom(netip.AddrFrom16(a.Addr), uint16(a.Port))
	}
	return netip.AddrPort{}
}

func (s *unixSocket) close() { s.file.Close() }

// echoSocket sends echo requests under one identifier.
type echoSocket struct {
	*unixSocket
	shared bool   // receives all of the host's ICMP messages, unlike a Linux ping socket
	id     uint16 // the echo identifier; used only if the socket is shared
	free   func() // releases id
}

// echoIDs are the identifiers of the shared echo sockets of this process.
var echoIDs sync.Map

// openEcho opens a ping socket (Linux and macOS), falling back to a raw socket.
func openEcho(first netip.AddrPort) (socket, error) {
	protocol := int(packet.ICMPOf(first.Addr()))
	s, err := openUnix(first.Addr(), unix.SOCK_DGRAM, protocol)
	if err == nil && runtime.GOOS == "linux" {
		return &echoSocket{unixSocket: s, free: func() {}}, nil
	}
	if err != nil {
		s, err = openUnix(first.Addr(), unix.SOCK_RAW, protocol)
	}
	if errors.Is(err, os.ErrPermission) {
		return nil, errNoEcho
	}
	if err != nil {
		return nil, err
	}
	for {
		id := uint16(rand.Uint32())
		if _, taken := echoIDs.LoadOrStore(id, nil); !taken {
			free := sync.OnceFunc(func() { echoIDs.Delete(id) })
			return &echoSocket{unixSocket: s, shared: true, id: id, free: free}, nil
		}
	}
}

func (s *echoSocket) send(data []byte, to netip.AddrPort, fields ipFields) error {
	be.PutUint16(data[packet.EchoID:], s.id)
	packet.SetICMPChecksum(to.Addr(), to.Addr(), data) // for IPv6 the kernel recomputes it with the real source
	return s.unixSocket.send(data, to, fields)
}

func (s *echoSocket) receive(deliver func(inboundMessage)) {
	s.unixSocket.receive(func(a inboundMessage) {
		peer := a.peer.Addr()
		want := packet.EchoReplyOf(peer)
		if a.icmpError.from.IsValid() {
			want = packet.EchoRequestOf(peer)
		} else if s.shared && peer.Is4() && len(a.data) > 0 {
			a.data = a.data[min(len(a.data), int(a.data[0]&15)*4):] // strip the IP header
			if packet.MessageSum(peer, peer, packet.ProtocolICMP, a.data) != 0xffff {
				return
			}
		}
		if len(a.data) >= packet.ICMPHeader && a.data[0] == want &&
			(!s.shared || be.Uint16(a.data[packet.EchoID:]) == s.id) {
			a.peer = netip.AddrPortFrom(peer, 0)
			deliver(a)
		}
	})
}

func (s *echoSocket) close() {
	s.unixSocket.close()
	s.free()
}
