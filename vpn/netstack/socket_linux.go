package netstack

import (
	"encoding/binary"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/poll"
	"gatemesh/vpn/udp"
)

// udpSocket is an unconnected UDP socket that preserves the ipFields and receives ICMP errors. The runtime's network poller
// does not know it, so none of its calls may wait.
type udpSocket struct {
	deliver func(inboundMessage) // set by watch

	mu     sync.Mutex   // guards the fields below; held during each call with fd
	fd     int          // -1: closed
	fields ipFields     // last values set
	poller *poller      // nil before watch
	to     udp.Sockaddr // of the current call of send; a local variable would be allocated
}

var _ polledSocket = (*udpSocket)(nil)

func openUDP(first netip.AddrPort) (socket, error) {
	const kind = unix.SOCK_DGRAM | unix.SOCK_NONBLOCK | unix.SOCK_CLOEXEC
	fd, err := unix.Socket(packet.ByFamily(first.Addr(), unix.AF_INET, unix.AF_INET6), kind, 0)
	if err != nil {
		return nil, routeError(os.NewSyscallError("socket", err))
	}
	prepareSocket(fd, first.Addr())
	return &udpSocket{fd: fd}, nil
}

func (s *udpSocket) watch(p *poller, deliver func(inboundMessage)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deliver = deliver
	s.poller = p
	return p.add(s.fd, s)
}

func (s *udpSocket) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fd < 0 {
		return
	}
	if s.poller != nil {
		s.poller.remove(s.fd)
	}
	unix.Close(s.fd)
	s.fd = -1
}

func (s *udpSocket) send(data []byte, to netip.AddrPort, fields ipFields) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fd < 0 {
		return net.ErrClosed
	}
	vector := unix.Iovec{Base: unsafe.SliceData(data)}
	vector.SetLen(len(data))
	h := unix.Msghdr{Iov: &vector, Iovlen: 1}
	if err := s.to.Address(&h, to); err != nil {
		return err
	}
	setFields(s.fd, to.Addr(), &s.fields, fields)
	_, errno := poll.Call(unix.SYS_SENDMSG, uintptr(s.fd), unsafe.Pointer(&h), 0, 0)
	if errno != 0 && errno != unix.EAGAIN { // the error may belong to an earlier datagram to another peer
		_, errno = poll.Call(unix.SYS_SENDMSG, uintptr(s.fd), unsafe.Pointer(&h), 0, 0)
	}
	if errno != 0 {
		return routeError(errno)
	}
	return nil
}

// port returns the local port, or 0 if the socket is closed or has not sent yet.
func (s *udpSocket) port() uint16 {
	s.mu.Lock()
	defer s.mu.Unlock()
	local, _ := unix.Getsockname(s.fd)
	return addrPortOf(local).Port()
}

const batchLength = 8 // datagrams that a socket delivers in one turn

// datagramBatch is the memory for one call of recvmmsg.
type datagramBatch struct {
	messages [batchLength]udp.Message
	names    [batchLength]udp.Sockaddr
	vectors  [batchLength]unix.Iovec
	controls [batchLength][classControlSize]byte
	buffers  [batchLength][1 << 16]byte
}

func newDatagramBatch() *datagramBatch {
	b := new(datagramBatch)
	for i := range batchLength {
		b.vectors[i].Base = &b.buffers[i][0]
		b.vectors[i].SetLen(len(b.buffers[i]))
		b.messages[i].Msghdr = unix.Msghdr{Iov: &b.vectors[i], Iovlen: 1, Control: &b.controls[i][0]}
		b.prepare(i)
	}
	return b
}

// prepare sets the lengths of a message that the kernel changes when it fills the message.
func (b *datagramBatch) prepare(i int) {
	b.names[i].Attach(&b.messages[i].Msghdr)
	b.messages[i].SetControllen(classControlSize)
}

// receive delivers the waiting datagrams that fit into b, or else one ICMP error. It returns the number of datagrams
// and their total size.
func (s *udpSocket) receive(b *datagramBatch) (n, bytes int) {
	n, failure := s.read(b)
	if failure.peer.IsValid() {
		s.deliver(failure)
	}
	for i := range n {
		m := &b.messages[i]
		s.deliver(inboundMessage{
			peer:  b.names[i].AddrPort(),
			data:  b.buffers[i][:m.N],
			class: classIn(b.controls[i][:m.Controllen]),
		})
		b.prepare(i)
		bytes += int(m.N)
	}
	return n, bytes
}

// read fills b with n datagrams. If there is none, failure may be an ICMP error; see readUnix.
func (s *udpSocket) read(b *datagramBatch) (n int, failure inboundMessage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fd < 0 {
		return 0, failure
	}
	n, errno := udp.ReceiveMessages(uintptr(s.fd), b.messages[:])
	if errno == 0 {
		return n, failure
	}
	failure, _ = readICMPError(s.fd, b.buffers[0][:])
	return 0, failure
}

// prepareSocket enables the socket's error queue, which readICMPError reads, and the control message for classIn. Where
// a sandbox lacks them, devices get no ICMP errors and no traffic class.
func prepareSocket(fd int, family netip.Addr) {
	level := levelOf(family)
	_ = unix.SetsockoptInt(fd, level, packet.ByFamily(family, unix.IP_RECVERR, unix.IPV6_RECVERR), 1)
	_ = unix.SetsockoptInt(fd, level, packet.ByFamily(family, unix.IP_RECVTOS, unix.IPV6_RECVTCLASS), 1)
}

func levelOf(family netip.Addr) int {
	return packet.ByFamily(family, unix.IPPROTO_IP, unix.IPPROTO_IPV6)
}

// setFields makes a socket send with the wanted fields, as far as the host allows that. It makes system calls only for
// the fields that differ from current, which it updates.
func setFields(fd int, family netip.Addr, current *ipFields, wanted ipFields) {
	if wanted.ttl != current.ttl {
		option := packet.ByFamily(family, unix.IP_TTL, unix.IPV6_UNICAST_HOPS)
		_ = unix.SetsockoptInt(fd, levelOf(family), option, int(wanted.ttl))
	}
	if wanted.class != current.class {
		option := packet.ByFamily(family, unix.IP_TOS, unix.IPV6_TCLASS)
		_ = unix.SetsockoptInt(fd, levelOf(family), option, int(wanted.class))
	}
	*current = wanted
}

// classIn returns the traffic class in the control data of a datagram, or 0. The only control message is IP_TOS with a
// byte, or IPV6_TCLASS with an int.
func classIn(control []byte) uint8 {
	if len(control) <= unix.SizeofCmsghdr {
		return 0
	}
	const typeOffset = unix.SizeofCmsghdr - 4
	value := control[unix.SizeofCmsghdr:]
	switch kind := binary.NativeEndian.Uint32(control[typeOffset:]); {
	case kind == unix.IP_TOS:
		return value[0]
	case kind == unix.IPV6_TCLASS && len(value) >= 4:
		return uint8(binary.NativeEndian.Uint32(value))
	}
	return 0
}

// readICMPError reads one entry from a socket's error queue, with results like readUnix. A control message holds a
// struct sock_extended_err and the address of the error's sender (ip(7), IP_RECVERR):
//
//	errno 4 │ origin 1 │ type 1 │ code 1 │ 1 │ info 4 │ data 4 │ sockaddr_in or sockaddr_in6
func readICMPError(fd int, b []byte) (inboundMessage, bool) {
	const sender = 16 // offset of the sender's address
	var control [128]byte
	n, controlLen, _, to, err := unix.Recvmsg(fd, b, control[:], unix.MSG_ERRQUEUE)
	if err != nil {
		return inboundMessage{}, false
	}
	messages, err := unix.ParseSocketControlMessage(control[:controlLen])
	i := slices.IndexFunc(messages, func(m unix.SocketControlMessage) bool {
		return m.Header.Type == unix.IP_RECVERR || m.Header.Type == unix.IPV6_RECVERR
	})
	if err != nil || i < 0 || len(messages[i].Data) < sender+unix.SizeofSockaddrInet4 {
		return inboundMessage{}, true
	}
	e := messages[i].Data
	peer := addrPortOf(to)
	p := icmpError{kind: e[5], code: e[6]}
	switch {
	case e[4] == unix.SO_EE_ORIGIN_ICMP && peer.Addr().Is4():
		p.from = netip.AddrFrom4([4]byte(e[sender+4:]))
	case e[4] == unix.SO_EE_ORIGIN_ICMP6 && len(e) >= sender+unix.SizeofSockaddrInet6:
		p.from = netip.AddrFrom16([16]byte(e[sender+8:]))
	default:
		return inboundMessage{}, true
	}
	if redirect := packet.ByFamily[uint8](p.from, 5, 137); p.kind == redirect {
		return inboundMessage{}, true
	}
	if !packet.Answerable(p.from) || p.from.IsLinkLocalUnicast() { // routers do not forward packets from such addresses
		p.from = peer.Addr()
	}
	if unix.Errno(binary.NativeEndian.Uint32(e)) == unix.EMSGSIZE {
		p.mtu = binary.NativeEndian.Uint32(e[8:])
	}
	return inboundMessage{peer: peer, data: b[:n], icmpError: p}, true
}
