package mesh

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/hashicorp/memberlist"

	"gatemesh/node/loop"
)

// transport implements memberlist.Transport. It receives the port's datagrams, and the TCP streams that do not begin with a TLS
// handshake.
type transport struct {
	port       *port
	advertise  netip.AddrPort
	label      []byte               // label header with which every packet and stream of the cluster begins
	onDatagram func(netip.AddrPort) // called with the source of each datagram; must not block
	packets    chan *memberlist.Packet
	streams    chan net.Conn
	ctx        context.Context // cancelling it closes the connections that memberlist dialed
	stop       context.CancelFunc
}

var _ memberlist.Transport = (*transport)(nil)

// maxPacket exceeds the size of memberlist's datagrams (UDPBufferSize plus encryption overhead).
const maxPacket = 2048

// hasLabel is the first byte of memberlist's label header (hasLabelMsg in its net.go). The label's
// length and the label follow.
const hasLabel = 244

func newTransport(p *port, advertise netip.AddrPort, label string, heard func(netip.AddrPort)) *transport {
	t := &transport{
		port: p, advertise: advertise, onDatagram: heard,
		label:   append([]byte{hasLabel, byte(len(label))}, label...),
		packets: make(chan *memberlist.Packet, 256),
		streams: make(chan net.Conn, 64),
	}
	t.ctx, t.stop = context.WithCancel(context.Background())
	return t
}

// receive passes datagrams to memberlist until the port is closed or ctx ends. If memberlist is too slow, datagrams are dropped.
func (t *transport) receive(ctx context.Context) error {
	buf := make([]byte, maxPacket)
	for {
		n, from, err := t.port.udp.ReadFrom(buf)
		switch {
		case err == nil:
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, net.ErrClosed):
			return fmt.Errorf("receive: %w", err)
		default: // an ICMP error for a packet that was sent
			if loop.Sleep(ctx, time.Millisecond) != nil {
				return ctx.Err()
			}
			continue
		}
		if n == len(buf) || !bytes.HasPrefix(buf[:n], t.label) {
			continue // too long, or of another cluster
		}
		t.onDatagram(addrOf(from))
		p := &memberlist.Packet{Buf: append([]byte(nil), buf[:n]...), From: from, Timestamp: time.Now()}
		select {
		case t.packets <- p:
		default:
		}
	}
}

// takeStream passes a connection to memberlist, which closes it.
func (t *transport) takeStream(s *unauthenticatedConn) {
	s.limitGossip()
	select {
	case t.streams <- s:
	default:
		s.Close()
	}
}

// drain closes the connections that memberlist dialed and the incoming connections that it has not accepted.
func (t *transport) drain() {
	t.stop()
	for {
		select {
		case s := <-t.streams:
			s.Close()
		default:
			return
		}
	}
}

// FinalAdvertiseAddr implements [memberlist.Transport].
func (t *transport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return net.IP(t.advertise.Addr().AsSlice()), int(t.advertise.Port()), nil
}

// WriteTo implements [memberlist.Transport].
func (t *transport) WriteTo(b []byte, addr string) (time.Time, error) {
	to, err := netip.ParseAddrPort(addr)
	if err != nil {
		return time.Time{}, fmt.Errorf("send packet: %w", err)
	}
	// Not wrapped: memberlist suspects a member only after a bare *net.OpError (failedRemote in its
	// state.go).
	_, err = t.port.udp.WriteTo(b, net.UDPAddrFromAddrPort(to))
	return time.Now(), err
}

// PacketCh implements [memberlist.Transport].
func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// DialTimeout implements [memberlist.Transport].
func (t *transport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	to, err := netip.ParseAddrPort(addr)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}
	ctx, cancel := context.WithTimeout(t.ctx, timeout)
	defer cancel()
	conn, err := t.port.network.Dial(ctx, to)
	if err != nil {
		return nil, err
	}
	return &dialed{conn, context.AfterFunc(t.ctx, func() { conn.Close() })}, nil
}

// dialed is a connection that is closed when the transport stops.
type dialed struct {
	net.Conn
	release func() bool
}

// Close implements [net.Conn].
func (d *dialed) Close() error {
	d.release()
	return d.Conn.Close()
}

// StreamCh implements [memberlist.Transport].
func (t *transport) StreamCh() <-chan net.Conn { return t.streams }

// Shutdown implements [memberlist.Transport]. It leaves the port open: the mesh closes it.
func (t *transport) Shutdown() error { return nil }
