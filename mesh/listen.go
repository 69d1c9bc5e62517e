package mesh

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"gatemesh/node/loop"
)

// tlsHandshake is the first byte of a TLS connection: the content type of a
// handshake record (RFC 8446 section 5.1). memberlist's streams begin with
// [hasLabel].
const tlsHandshake = 0x16

// PortError means that the mesh could not open its port.
type PortError struct {
	Network string // "tcp" or "udp"
	Addr    string // as configured
	Err     error
}

// Error implements error.
func (e *PortError) Error() string {
	return fmt.Sprintf("listen on %s %s: %v", e.Network, e.Addr, e.Err)
}

// Unwrap returns the error of the operating system.
func (e *PortError) Unwrap() error { return e.Err }

// port is the TCP and UDP port of a gateway.
type port struct {
	network Network
	tcp     net.Listener
	udp     net.PacketConn
	limiter connLimiter
	log     *slog.Logger
}

// openPort listens on addr, [host]:port, for TCP and UDP. For port 0 it chooses one that is free
// for both.
func openPort(network Network, addr string, log *slog.Logger) (*port, error) {
	host, service, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, &PortError{"tcp", addr, err}
	}
	for tries := 16; ; tries-- {
		tcp, err := network.Listen(addr)
		if err != nil {
			return nil, &PortError{"tcp", addr, err}
		}
		_, taken, err := net.SplitHostPort(tcp.Addr().String())
		if err != nil {
			return nil, errors.Join(&PortError{"tcp", addr, err}, tcp.Close())
		}
		udp, err := network.ListenPacket(net.JoinHostPort(host, taken))
		if err == nil {
			return &port{network: network, tcp: tcp, udp: udp, log: log}, nil
		}
		if err := errors.Join(&PortError{"udp", net.JoinHostPort(host, taken), err}, tcp.Close()); service != "0" || tries == 0 {
			return nil, err
		}
	}
}

func (p *port) close() error {
	return errors.Join(ignoreClosed(p.tcp.Close()), ignoreClosed(p.udp.Close()))
}

func ignoreClosed(err error) error {
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// accept accepts connections until the port is closed or ctx ends. Each is served in a goroutine
// started by spawn, if the limits allow it.
func (p *port) accept(ctx context.Context, spawn func(func()), serve func(*unauthenticatedConn)) error {
	for {
		conn, err := p.tcp.Accept()
		switch {
		case err == nil:
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, net.ErrClosed):
			return fmt.Errorf("accept: %w", err)
		default: // out of file descriptors, or the other side is gone already
			p.log.Debug("accept", "err", err)
			if loop.Sleep(ctx, 50*time.Millisecond) != nil {
				return ctx.Err()
			}
			continue
		}
		s := &unauthenticatedConn{Conn: conn, from: addrOf(conn.RemoteAddr()), limiter: &p.limiter}
		entered, out := p.limiter.acquire(s)
		if out != nil {
			out.Close()
		}
		if !entered {
			conn.Close()
			continue
		}
		spawn(func() { serve(s) })
	}
}

// addrOf returns the address of a socket, unmapped and without zone; the zero AddrPort if it has
// none.
func addrOf(a net.Addr) netip.AddrPort {
	var p netip.AddrPort
	switch a := a.(type) {
	case *net.TCPAddr:
		p = a.AddrPort()
	case *net.UDPAddr:
		p = a.AddrPort()
	}
	return netip.AddrPortFrom(p.Addr().Unmap().WithZone(""), p.Port())
}

// serveConn determines the protocol of an accepted connection and serves it.
func (m *Mesh) serveConn(ctx context.Context, s *unauthenticatedConn) {
	release := context.AfterFunc(ctx, func() { s.Close() })
	defer release()
	first, err := s.peek()
	if err != nil {
		s.Close()
		return
	}
	if first == hasLabel {
		m.EndSingleGateway()
		m.transport.takeStream(s)
		return
	}
	if first != tlsHandshake || !m.port.limiter.waitForHandshake(ctx, s) {
		s.Close()
		return
	}
	s.limit(helloBytes)
	w, err := m.self.handshake(ctx, s, false, protoLink, protoJoin, protoAdopt, protoLogin)
	if err != nil {
		m.log.Debug("connection refused", "from", s.from, "err", err)
		return
	}
	switch w.proto {
	case protoLink:
		err = m.serveLink(ctx, w, s.from, s.authenticated, release)
	case protoJoin:
		err = m.serveJoin(ctx, s, w)
	case protoAdopt:
		err = m.serveAdopt(ctx, s, w)
	case protoLogin:
		err = m.serveLogin(ctx, s, w)
	}
	w.close()
	if err != nil && ctx.Err() == nil {
		m.log.Debug("connection ended", "from", s.from, "peer", IDOf(w.key), "proto", w.proto, "err", err)
	}
}

// serveLink serves an incoming link connection. The link starts only after the dialer has also accepted our hello. from is zero
// for a relayed connection. The callback authenticated lifts the connection's limits, and release detaches the connection from
// ctx.
func (m *Mesh) serveLink(ctx context.Context, w *wire, from netip.AddrPort, authenticated func(), release func() bool) error {
	body, err := w.readFirst(kindHello)
	if err != nil {
		return err
	}
	theirs, err := parseHello(body)
	if err != nil {
		return err
	}
	if code := m.checkDialer(w, theirs); code != 0 {
		err := m.refuse(w, theirs, code)
		m.recordRefusal(from, IDOf(w.key), err, true)
		return err
	}
	ours := m.ownHello(theirs.Class, [16]byte(theirs.Link))
	if err := w.write(handshakeTimeout, encode(kindHello, ours)); err != nil {
		return fmt.Errorf("send hello: %w", err)
	}
	switch k, body, err := w.read(helloLimit, handshakeTimeout); {
	case err != nil:
		return fmt.Errorf("read open: %w", err)
	case k == kindRefuse:
		return m.onRefusal(w.key, body)
	case k != kindOpen:
		return fmt.Errorf("%w: kind %d instead of open", errFrame, k)
	}
	if theirs.Class != classControl {
		l := m.linkFor(w, theirs)
		if l == nil {
			w.refuse(refusedLink, "")
			return nil
		}
		authenticated()
		if theirs.Class == classBulk {
			return l.bulk(w)
		}
		release() // a relay connection closes with its link
		return l.acceptRelayConn(ctx, w, theirs.Class)
	}
	l := newLink(m, w, theirs, IDOf(w.key), from)
	if !m.installLink(l, ours) {
		w.refuse(refusedDuplicate, "")
		return nil
	}
	authenticated()
	release() // the link closes with a goodbye frame instead
	l.run(ctx)
	return nil
}

// checkDialer is checkHello plus the checks that only the accepting side makes.
func (m *Mesh) checkDialer(w *wire, theirs hello) reason {
	if code := m.checkHello(w, theirs); code != 0 {
		return code
	}
	id := IDOf(w.key)
	m.mu.Lock()
	leaving := m.leaving
	var l *link
	if p := m.peers[id]; p != nil && p.isFresh(time.Now()) {
		l = p.link
	}
	m.mu.Unlock()
	switch {
	case leaving:
		return refusedLeaving
	case theirs.Class < classControl || theirs.Class > classCallBack:
		return refusedVersion
	case theirs.Class != classControl && m.linkFor(w, theirs) == nil:
		return refusedLink
	case theirs.Class == classControl && l != nil && l.hello.Boot == theirs.Boot && !l.yieldsTo(w, id):
		return refusedDuplicate
	}
	return 0
}

// linkFor returns the link to which an additional connection belongs, by the link ID in its hello. It returns nil if that link
// is gone.
func (m *Mesh) linkFor(w *wire, theirs hello) *link {
	l := m.linkTo(IDOf(w.key))
	if l == nil || l.dialer != l.id || l.control.via != w.via ||
		string(l.hello.Link) != string(theirs.Link) || l.hello.Boot != theirs.Boot {
		return nil
	}
	return l
}
