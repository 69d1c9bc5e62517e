package udp

import (
	"net"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/poll"
)

// socket is a socket of one address family. Any goroutine may send.
type socket struct {
	conn    *net.UDPConn
	raw     syscall.RawConn
	six     bool
	shard   uint16
	uplinks *uplinks
	segment atomic.Bool // UDP_SEGMENT can be used
	sends   sync.Pool   // of *sendCall
}

// sendCall holds the arguments of a call of sendmsg.
type sendCall struct {
	header  unix.Msghdr
	name    Sockaddr
	vectors [maxSegments]unix.Iovec
	control controlBuffer

	sendmsg func(fd uintptr) bool // for the poller
	try     func(fd uintptr)
	errno   syscall.Errno
}

// maxSegments is how many messages one UDP_SEGMENT can send (UDP_MAX_SEGMENTS of Linux before 6.8).
const maxSegments = 64

// maxPayload is the greatest UDP payload under IPv4.
const maxPayload = 1<<16 - 1 - 20 - 8

func newSendCall() *sendCall {
	x := new(sendCall)
	x.sendmsg = func(fd uintptr) bool {
		_, x.errno = poll.Call(unix.SYS_SENDMSG, fd, unsafe.Pointer(&x.header), unix.MSG_DONTWAIT, 0)
		return x.errno != unix.EAGAIN
	}
	x.try = func(fd uintptr) { x.sendmsg(fd) }
	return x
}

// send sends messages and stops at the first error. If segment is set, runs of equal-sized messages are sent with one
// UDP_SEGMENT call. Linux refuses such a call if the messages exceed the path MTU, with an errno that depends on its
// version. The remaining messages are then sent one by one, so that they can be fragmented.
func (s *socket) send(messages [][]byte, to *Endpoint, segment bool) error {
	messages = s.sendRuns(messages, to, segment)
	x := s.sends.Get().(*sendCall)
	defer s.sends.Put(x)
	if err := x.address(to); err != nil {
		return err
	}
	for len(messages) > 0 {
		n := runLength(messages, segment)
		x.fill(messages[:n], to, s.uplinks)
		err := s.raw.Control(x.try) // unlike Write it does not wait for other senders
		if err == nil && x.errno == unix.EAGAIN {
			err = s.raw.Write(x.sendmsg)
		}
		runtime.KeepAlive(messages)
		if err != nil {
			return err
		}
		if n > 1 && (x.errno == unix.EMSGSIZE || x.errno == unix.EINVAL) {
			segment = false
			continue
		}
		if x.errno != 0 {
			return os.NewSyscallError("sendmsg", x.errno)
		}
		messages = messages[n:]
	}
	return nil
}

// runLength returns how many leading messages go to the kernel as one datagram.
func runLength(messages [][]byte, segment bool) int {
	if !segment {
		return 1
	}
	return equalSizes(messages)
}

// equalSizes returns how many leading messages one UDP_SEGMENT call can send: all must have the same size, except that
// the last may be shorter.
func equalSizes(messages [][]byte) int {
	size := len(messages[0])
	total := 0
	for i, m := range messages {
		total += len(m)
		if i == maxSegments || total > maxPayload || len(m) > size {
			return max(i, 1)
		}
		if len(m) < size {
			return i + 1
		}
	}
	return len(messages)
}

// address sets the destination.
func (x *sendCall) address(to *Endpoint) error { return x.name.Address(&x.header, to.AddrPort) }

// fill sets the payload, source address and segment size. Messages that are adjacent in memory share one iovec.
func (x *sendCall) fill(messages [][]byte, to *Endpoint, u *uplinks) {
	n := 0
	var end uintptr
	for _, m := range messages {
		begin := uintptr(unsafe.Pointer(&m[0]))
		if n > 0 && begin == end {
			v := &x.vectors[n-1]
			v.SetLen(int(v.Len) + len(m))
		} else {
			x.vectors[n].Base = &m[0]
			x.vectors[n].SetLen(len(m))
			n++
		}
		end = begin + uintptr(len(m))
	}
	x.header.Iov = &x.vectors[0]
	x.header.SetIovlen(n)
	control := 0
	if to.src.IsValid() {
		control += x.source(to, u.interfaceFor(to))
	}
	if len(messages) > 1 {
		size := (*uint16)(x.put(control, unix.SOL_UDP, unix.UDP_SEGMENT, 2))
		*size = uint16(len(messages[0]))
		control += unix.CmsgSpace(2)
	}
	x.header.Control = nil
	if control > 0 {
		x.header.Control = &x.control.bytes()[0]
	}
	x.header.SetControllen(control)
}

// source adds a PKTINFO control message with the source address and interface, and returns its size.
func (x *sendCall) source(to *Endpoint, iface int32) int {
	if to.src.Is4() {
		info := (*unix.Inet4Pktinfo)(x.put(0, unix.IPPROTO_IP, unix.IP_PKTINFO, unix.SizeofInet4Pktinfo))
		*info = unix.Inet4Pktinfo{Ifindex: iface, Spec_dst: to.src.As4()}
		return unix.CmsgSpace(unix.SizeofInet4Pktinfo)
	}
	info := (*unix.Inet6Pktinfo)(x.put(0, unix.IPPROTO_IPV6, unix.IPV6_PKTINFO, unix.SizeofInet6Pktinfo))
	*info = unix.Inet6Pktinfo{Ifindex: uint32(iface), Addr: to.src.As16()}
	return unix.CmsgSpace(unix.SizeofInet6Pktinfo)
}

// put adds a control message of n bytes and returns where its data goes.
func (x *sendCall) put(at int, level, kind int32, n int) unsafe.Pointer {
	b := x.control.bytes()[at : at+unix.CmsgSpace(n)]
	h := (*unix.Cmsghdr)(unsafe.Pointer(&b[0]))
	h.Level, h.Type = level, kind
	h.SetLen(unix.CmsgLen(n))
	return unsafe.Pointer(&b[unix.CmsgLen(0)])
}
