package netstack

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"gatemesh/vpn/packet"
)

const (
	socketBuffer = 256 << 10             // socket buffer size in bytes; the macOS default rejects datagrams above 9 KB
	longestSend  = 20 * time.Millisecond // write timeout; only on Windows can a send block
)

// datagrams pools buffers of the maximum datagram size. A socket takes a buffer only when it is readable.
var datagrams = sync.Pool{New: func() any { return new([1 << 16]byte) }}

// portableSocket is the UDP socket for systems other than Linux. These systems report ICMP errors only to connected
// sockets, so the socket stays connected while it has a single peer, which is the common case. When a second peer is
// added, the socket is reopened unconnected on the same port.
type portableSocket struct {
	mu     sync.Mutex // guards the fields below
	conn   *net.UDPConn
	only   netip.AddrPort // the peer to which conn is connected; zero if unconnected
	closed bool
}

func controlUDP(_, _ string, c syscall.RawConn) error {
	var err error
	failed := c.Control(func(fd uintptr) { err = forbidBroadcast(fd) })
	return errors.Join(failed, err)
}

func openPortable(first netip.AddrPort) (socket, error) {
	c, err := (&net.Dialer{Control: controlUDP}).Dial("udp", first.String())
	if err != nil {
		return nil, routeError(err)
	}
	s := &portableSocket{only: first}
	s.use(c.(*net.UDPConn))
	reportRefusals(s.conn)
	return s, nil
}

func (s *portableSocket) use(c *net.UDPConn) {
	// Both are best effort.
	_ = c.SetReadBuffer(socketBuffer)
	_ = c.SetWriteBuffer(socketBuffer)
	s.conn = c
}

func (s *portableSocket) send(data []byte, to netip.AddrPort, _ ipFields) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return net.ErrClosed
	}
	if s.only.IsValid() && (to != s.only || to.Port() == tftpPort) { // a TFTP server answers from another port
		if err := s.disconnect(); err != nil {
			return err
		}
	}
	_ = s.conn.SetWriteDeadline(time.Now().Add(longestSend)) // if the socket is closed, the write fails too
	if !s.only.IsValid() {
		_, err = s.conn.WriteToUDPAddrPort(data, to)
	} else if _, err = s.conn.Write(data); isRefusal(err) { // the error belongs to an earlier datagram
		_, err = s.conn.Write(data)
	}
	return routeError(err)
}

// disconnect reopens the socket unconnected on the same port. On failure the socket is closed. s.mu must be held.
func (s *portableSocket) disconnect() error {
	network := packet.ByFamily(s.only.Addr(), "udp4", "udp6")
	port := s.conn.LocalAddr().(*net.UDPAddr).Port
	s.conn.Close()
	c, err := (&net.ListenConfig{Control: controlUDP}).ListenPacket(context.Background(), network,
		fmt.Sprintf(":%d", port))
	if err != nil {
		s.closed = true
		return err
	}
	s.only = netip.AddrPort{}
	s.use(c.(*net.UDPConn))
	return nil
}

func (s *portableSocket) receive(deliver func(inboundMessage)) {
	for {
		s.mu.Lock()
		c := s.conn
		only := s.only
		closed := s.closed
		s.mu.Unlock()
		if closed {
			return
		}
		switch err := readDatagram(c, deliver); {
		case err == nil || errors.Is(err, net.ErrClosed):
		case isRefusal(err):
			deliver(inboundMessage{peer: only, icmpError: portUnreachable(only.Addr())})
		case routeError(err) == errNoRoute:
			deliver(inboundMessage{peer: only, icmpError: hostUnreachable(only.Addr())})
		case !errors.Is(err, syscall.EMSGSIZE): // EMSGSIZE only signals a new path MTU
			return
		}
	}
}

func readDatagram(c *net.UDPConn, deliver func(inboundMessage)) error {
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	if err := awaitReadable(raw); err != nil {
		return err
	}
	b := datagrams.Get().(*[1 << 16]byte)
	defer datagrams.Put(b)
	n, from, err := c.ReadFromUDPAddrPort(b[:])
	if err == nil {
		deliver(inboundMessage{peer: from, data: b[:n]})
	}
	return err
}

func (s *portableSocket) port() uint16 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return uint16(s.conn.LocalAddr().(*net.UDPAddr).Port)
}

func (s *portableSocket) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	s.conn.Close()
}

// routeError maps the system's "no route" errors to errNoRoute and returns other errors unchanged.
func routeError(err error) error {
	for _, known := range noRouteErrors {
		if errors.Is(err, known) {
			return errNoRoute
		}
	}
	return err
}
