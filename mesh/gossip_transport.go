package mesh

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/hashicorp/memberlist"

	"gatemesh/internal/loop"
)

// transport implements memberlist.Transport. It receives the port's datagrams, and the TCP streams that do not begin
// with a TLS handshake. It passes on only what is framed the way that gateways send it.
type transport struct {
	port       *port
	advertise  netip.AddrPort
	label      []byte               // label header with which every packet and stream of the cluster begins
	onDatagram func(netip.AddrPort) // called with the source of each datagram; must not block
	// locate returns the address at which to reach a node, given its name and the address that it advertises.
	locate  func(name, advertised string) string
	packets chan *memberlist.Packet
	streams chan net.Conn
	ctx     context.Context // cancelling it closes the connections that memberlist dialed
	stop    context.CancelFunc
}

var _ memberlist.NodeAwareTransport = (*transport)(nil)

// maxPacket exceeds the size of memberlist's datagrams (UDPBufferSize plus encryption overhead).
const maxPacket = 2048

// The framing of gossip, from memberlist's net.go and security.go:
//
//	datagram: label header, payload
//	stream:   label header (only from the dialer), encryptedMessage, size of the payload (4 bytes, big endian), payload
//	payload:  encryptionVersion, nonce (12 bytes), ciphertext, tag (16 bytes)
const (
	hasLabel           = 244 // begins the label header; the label's length and the label follow
	encryptedMessage   = 10
	encryptionVersion  = 1
	encryptionOverhead = 1 + 12 + 16
	gossipStreamLimit  = 512 << 10 // maximum bytes of a payload; enough for 1,500 members
)

// validGossipPayload reports whether a gateway could have sent a payload with this first byte and this size in bytes.
// It is a security check, and must stay exact even where memberlist seems to repeat it.
func validGossipPayload(first byte, size int64) bool {
	return first == encryptionVersion && size > encryptionOverhead && size <= gossipStreamLimit
}

func newTransport(p *port, advertise netip.AddrPort, label string, heard func(netip.AddrPort)) *transport {
	t := &transport{
		port:       p,
		advertise:  advertise,
		onDatagram: heard,
		locate:     func(_, advertised string) string { return advertised },
		label:      append([]byte{hasLabel, byte(len(label))}, label...),
		packets:    make(chan *memberlist.Packet, 256),
		streams:    make(chan net.Conn, 64),
	}
	t.ctx, t.stop = context.WithCancel(context.Background())
	return t
}

// receive passes datagrams to memberlist until the port is closed or ctx ends. If memberlist is too slow, datagrams are
// dropped.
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
		t.takeDatagram(buf[:n], from)
	}
}

// takeDatagram passes a copy of b to memberlist, unless b is of another cluster, truncated or malformed.
func (t *transport) takeDatagram(b []byte, from net.Addr) {
	payload, ok := bytes.CutPrefix(b, t.label)
	if !ok || len(b) >= maxPacket || len(payload) == 0 || !validGossipPayload(payload[0], int64(len(payload))) {
		return
	}
	t.onDatagram(addrOf(from))
	select {
	case t.packets <- &memberlist.Packet{Buf: bytes.Clone(b), From: from, Timestamp: time.Now()}:
	default:
	}
}

// takeStream passes a connection to memberlist, which closes it.
func (t *transport) takeStream(s *unauthenticatedConn) {
	s.limitGossip()
	select {
	case t.streams <- &gossipStream{Conn: s, label: t.label}:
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
	// The error is not wrapped, because memberlist v0.7.0 suspects a member only after a bare *net.OpError (see
	// failedRemote in memberlist's state.go).
	_, err = t.port.udp.WriteTo(b, net.UDPAddrFromAddrPort(to))
	return time.Now(), err
}

// WriteToAddress implements [memberlist.NodeAwareTransport].
func (t *transport) WriteToAddress(b []byte, to memberlist.Address) (time.Time, error) {
	return t.WriteTo(b, t.locate(to.Name, to.Addr))
}

// DialAddressTimeout implements [memberlist.NodeAwareTransport].
func (t *transport) DialAddressTimeout(to memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return t.DialTimeout(t.locate(to.Name, to.Addr), timeout)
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
	return &dialed{&gossipStream{Conn: conn}, context.AfterFunc(t.ctx, func() { conn.Close() })}, nil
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

// gossipStream is a connection from which memberlist can read one message, and only after the header has been checked.
// Memberlist never sends a second message in the same direction.
type gossipStream struct {
	net.Conn
	label   []byte    // the expected label header; nil for a reply, which has none
	message io.Reader // nil before the first Read
	err     error     // from reading the header
}

// Read implements [net.Conn]. Only one goroutine may call it.
func (s *gossipStream) Read(b []byte) (int, error) {
	if s.message == nil && s.err == nil {
		s.message, s.err = openGossipMessage(s.Conn, s.label)
	}
	if s.err != nil {
		return 0, s.err
	}
	return s.message.Read(b)
}

var errGossipHeader = errors.New("invalid gossip header")

// openGossipMessage reads and checks the header of a stream. It returns a reader of the whole message, header included.
func openGossipMessage(r io.Reader, label []byte) (io.Reader, error) {
	header := make([]byte, len(label)+6) // up to the first byte of the payload
	if _, err := io.ReadFull(r, header); err != nil {
		return nil, err // not wrapped, because memberlist compares it with io.EOF
	}
	rest, ok := bytes.CutPrefix(header, label)
	size := int64(binary.BigEndian.Uint32(rest[1:]))
	if !ok || rest[0] != encryptedMessage || !validGossipPayload(rest[5], size) {
		return nil, errGossipHeader
	}
	return io.MultiReader(bytes.NewReader(header), io.LimitReader(r, size-1)), nil
}
