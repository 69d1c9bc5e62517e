package tun

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"
)

const (
	socketBuffer = 256 << 10             // bytes; the default of macOS does not take a datagram above 9 KB
	longestSend  = 20 * time.Millisecond // only Windows may hold a sender up
)

// datagrams are buffers for the largest datagram. A socket takes one only when something has arrived.
var datagrams = sync.Pool{New: func() any { return new([1 << 16]byte) }}

// portableSocket is the UDP socket of systems that report ICMP errors to connected sockets only: all but Linux. It is
// connected while it has one peer, as most have. For a second one an unconnected socket takes over its port.
type portableSocket struct {
	mu     sync.Mutex // guards the fields below
	conn   *net.UDPConn
	only   netip.AddrPort // the peer of conn; zero: it is not connected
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
	_, _ = c.SetReadBuffer(socketBuffer), c.SetWriteBuffer(socketBuffer) // else the defaults have to do
	s.conn = c
}

func (s *portableSocket) send(data []byte, to netip.AddrPort, _ uint8) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return net.ErrClosed
	}
	if s.only.IsValid() && to != s.only {
		if err := s.disconnect(); err != nil {
			return err
		}
	}
	_ = s.conn.SetWriteDeadline(time.Now().Add(longestSend)) // if it is closed, the write says so
	if !s.only.IsValid() {
		_, err = s.conn.WriteToUDPAddrPort(data, to)
	} else if _, err = s.conn.Write(data); isRefusal(err) { // of an earlier datagram
		_, err = s.conn.Write(data)
	}
	return routeError(err)
}

// disconnect needs s.mu. If it fails, the socket is closed.
func (s *portableSocket) disconnect() error {
	network, port := byFamily(s.only.Addr(), "udp4", "udp6"), s.conn.LocalAddr().(*net.UDPAddr).Port
	s.conn.Close()
	c, err := (&net.ListenConfig{Control: controlUDP}).ListenPacket(context.Background(), network, fmt.Sprintf(":%d", port))
	if err != nil {
		s.closed = true
		return err
	}
	s.only = netip.AddrPort{}
	s.use(c.(*net.UDPConn))
	return nil
}

func (s *portableSocket) receive(arrived func(arrival)) {
	for {
		s.mu.Lock()
		c, only, closed := s.conn, s.only, s.closed
		s.mu.Unlock()
		if closed {
			return
		}
		switch err := readDatagram(c, arrived); {
		case err == nil || errors.Is(err, net.ErrClosed):
		case isRefusal(err):
			arrived(arrival{peer: only, problem: portUnreachable(only.Addr())})
		case routeError(err) == errNoRoute:
			arrived(arrival{peer: only, problem: hostUnreachable(only.Addr())})
		case !errors.Is(err, syscall.EMSGSIZE): // the host has learned the path's MTU
			return
		}
	}
}

func readDatagram(c *net.UDPConn, arrived func(arrival)) error {
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	if err := awaitDatagram(raw); err != nil {
		return err
	}
	b := datagrams.Get().(*[1 << 16]byte)
	defer datagrams.Put(b)
	n, from, err := c.ReadFromUDPAddrPort(b[:])
	if err == nil {
		arrived(arrival{peer: from, data: b[:n]})
	}
	return err
}

func (s *portableSocket) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	s.conn.Close()
}

// routeError returns errNoRoute for the errors that mean it, and others as they are.
func routeError(err error) error {
	for _, known := range noRouteErrors {
		if errors.Is(err, known) {
			return errNoRoute
		}
	}
	return err
}
