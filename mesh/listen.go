package mesh

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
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
		err = errors.Join(&PortError{"udp", net.JoinHostPort(host, taken), err}, tcp.Close())
		if service != "0" || tries == 0 {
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

// acceptPause is the pause after a listener has failed to accept a connection.
const acceptPause = 50 * time.Millisecond

// accept accepts connections until the port is closed or ctx is done. Each connection that is within the limits is
// served in a goroutine started by spawn.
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
			if loop.Sleep(ctx, acceptPause) != nil {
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
	w, err := m.self.handshake(ctx, s, false, protoLink, protoJoin, protoAdopt, protoLogin, protoReverse)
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
	case protoReverse:
		err = m.reverse.hold(ctx, s, w)
	}
	w.close()
	if err != nil && ctx.Err() == nil {
		m.log.Debug("connection ended", "from", s.from, "peer", gateway.IDOf(w.key), "proto", w.proto, "err", err)
	}
}

// serveLink serves an incoming link connection. The link starts only after the dialer has also accepted our hello. The
// parameter "from" is the remote address, or zero unless the connection is direct. serveLink calls the function
// "authenticated" to lift the limits on unauthenticated connections. It calls the function "release" to keep the
// connection open when ctx ends.
func (m *Mesh) serveLink(
	ctx context.Context, w *wire, from netip.AddrPort, authenticated func(), release func() bool,
) error {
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
		if w.inTrunk {
			from = theirs.Addr
		}
		m.recordRefusal(from, gateway.IDOf(w.key), err, true)
		return err
	}
	ours := m.ownHello(w, theirs.Class, [16]byte(theirs.Link))
	ours.Voucher = m.cfg.Voucher(gateway.IDOf(w.key), theirs.WantsVoucher)
	if err := w.write(handshakeTimeout, encode(kindHello, ours)); err != nil {
		return fmt.Errorf("send hello: %w", err)
	}
	switch k, body, _, err := m.readDecision(w, time.Now()); {
	case err != nil:
		return fmt.Errorf("read open: %w", err)
	case k == kindRefuse:
		return m.onRefusal(w.key, parseRefusal(body))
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
	l := newLink(m, w, theirs, gateway.IDOf(w.key), from)
	if !m.installLink(l, ours) {
		w.refuse(refusedDuplicate, "")
		return nil
	}
	authenticated()
	release() // when ctx ends, the link must stay open to send its goodbye frame
	l.run(ctx)
	return nil
}

// checkDialer is checkHello plus the checks that only the accepting side makes.
func (m *Mesh) checkDialer(w *wire, theirs hello) reason {
	if code := m.checkHello(w, theirs); code != 0 {
		return code
	}
	id := gateway.IDOf(w.key)
	m.mu.Lock()
	leaving := m.leaving
	var l *link
	if p := m.peers[id]; p != nil && p.isFresh(time.Now()) && !p.link.isSilentFor(theirs) {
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
	case theirs.Class == classControl && l != nil && l.hello.gossip() == theirs.gossip() && !l.yieldsTo(w, id):
		return refusedDuplicate
	}
	return 0
}

// linkFor returns the link to which an additional connection belongs, by the link ID in its hello. It returns nil if
// that link is gone.
func (m *Mesh) linkFor(w *wire, theirs hello) *link {
	l := m.linkTo(gateway.IDOf(w.key))
	if l == nil || l.dialer != l.id {
		return nil
	}
	sameRoute := l.control.via == w.via && l.control.inTrunk == w.inTrunk
	sameLink := string(l.hello.Link) == string(theirs.Link) && l.hello.Boot == theirs.Boot
	if !sameRoute || !sameLink {
		return nil
	}
	return l
}

// Limits for connections whose remote side has not authenticated yet.
const (
	maxUnauthenticated      = 256 // maximum connections in total, not counting those from member addresses
	maxUnauthenticatedPerIP = 32  // maximum connections from one source, see sourcePrefix
	peekTimeout             = 5 * time.Second
	helloBytes              = 96 << 10 // maximum bytes until the hello has been read; a certificate takes 300

	// gossipBytes limits the bytes of all incoming memberlist streams from member addresses, and separately those from
	// other addresses. A flood takes over ten times as much memory, because memberlist's buffers grow by doubling and
	// are freed late.
	gossipBytes = 2 << 20

	// A TLS handshake costs about half a millisecond of CPU. Beyond this rate connections wait, and
	// are closed after handshakeWait.
	handshakeRate  = 100 // per second
	handshakeBurst = 200
	handshakeWait  = time.Second
)

// unauthenticatedConn is an accepted connection whose remote side has not authenticated yet. It counts against the
// limits until it is closed or authenticated.
type unauthenticatedConn struct {
	net.Conn
	from     netip.AddrPort
	limiter  *connLimiter
	fromPeer bool         // comes from an address of a member, or through its trunk
	source   netip.Prefix // see sourcePrefix
	released sync.Once
	first    []byte // read by peek, returned by Read
	quota    int64  // bytes that may still be read; 0: unlimited; negative: exhausted

	mu     sync.Mutex // guards the fields below
	gossip bool       // reads count against gossipBytes
	used   int64      // bytes counted so far
	closed bool
}

// peek returns the first byte. Read returns it again.
func (s *unauthenticatedConn) peek() (byte, error) {
	if err := s.SetReadDeadline(time.Now().Add(peekTimeout)); err != nil {
		return 0, err
	}
	var b [1]byte
	if _, err := io.ReadFull(s.Conn, b[:]); err != nil {
		return 0, err
	}
	s.first = b[:]
	return b[0], s.SetReadDeadline(time.Time{})
}

// limit allows n more bytes to be read until authenticated is called. Only the reading goroutine
// may call it.
func (s *unauthenticatedConn) limit(n int64) { s.quota = n }

// limitGossip makes reads count against gossipBytes.
func (s *unauthenticatedConn) limitGossip() {
	s.mu.Lock()
	s.gossip = true
	s.mu.Unlock()
}

// Read implements [net.Conn]. Only one goroutine may call it.
func (s *unauthenticatedConn) Read(b []byte) (int, error) {
	if len(s.first) > 0 && len(b) > 0 {
		n := copy(b, s.first)
		s.first = s.first[n:]
		return n, nil
	}
	if s.quota < 0 {
		return 0, errors.New("too many bytes before authentication")
	}
	n, err := s.Conn.Read(b)
	if s.quota > 0 {
		s.quota -= int64(n)
		if s.quota <= 0 {
			s.quota = -1
		}
	}
	if !s.countGossip(n) {
		return 0, errors.New("too much gossip from unauthenticated connections")
	}
	return n, err
}

// countGossip counts n bytes if this is a memberlist stream, and reports whether the total is within gossipBytes.
func (s *unauthenticatedConn) countGossip(n int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.gossip || s.closed {
		return true
	}
	s.used += int64(n)
	return s.limiter.gossipTotal(s).Add(int64(n)) <= gossipBytes
}

// authenticated removes the limits from the connection. Only the reading goroutine may call it.
func (s *unauthenticatedConn) authenticated() {
	s.quota = 0
	s.release()
}

func (s *unauthenticatedConn) release() { s.released.Do(func() { s.limiter.release(s) }) }

// Close implements [net.Conn] and releases the connection's slot.
func (s *unauthenticatedConn) Close() error {
	s.mu.Lock()
	if !s.closed {
		s.closed = true
		s.limiter.gossipTotal(s).Add(-s.used)
	}
	s.mu.Unlock()
	s.release()
	return s.Conn.Close()
}

// CloseWrite closes the sending direction, if the network supports that.
func (s *unauthenticatedConn) CloseWrite() error {
	if half, ok := s.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// connLimiter limits unauthenticated connections: their number, the rate of their TLS handshakes and the gossip bytes
// read from them. Connections from member addresses have separate limits, so a flood from elsewhere cannot displace
// them.
type connLimiter struct {
	isPeer func(netip.Addr) bool // reports whether a member is at the address; called without a lock; may be nil

	peerBytes, strangerBytes atomic.Int64 // see gossipTotal

	mu         sync.Mutex // guards the fields below
	conns      map[*unauthenticatedConn]bool
	perSource  map[netip.Prefix]int
	handshakes *rate.Limiter // nil before the first handshake
}

// sourcePrefix returns the prefix to which the per-source connection limit applies. Usually that is the single address.
// For a global IPv6 address of a non-member it is the /64, because one host may have any number of addresses in a /64.
// Private and link-local IPv6 addresses still count one by one, because all gateways of a LAN share one /64.
func sourcePrefix(a netip.Addr, isMember bool) netip.Prefix {
	a = a.Unmap().WithZone("")
	bits := a.BitLen()
	if a.Is6() && !isMember && !a.IsLinkLocalUnicast() && !a.IsPrivate() && !a.IsLoopback() {
		bits = 64
	}
	p, _ := a.Prefix(bits) // the zero Addr yields the zero Prefix, a source like any other
	return p
}

// acquire admits connection s if its source has fewer than maxUnauthenticatedPerIP connections. If the total limit is
// reached, acquire makes room by picking another connection at random, which it returns for the caller to close.
// Refusing new connections instead would let a flood of idle connections lock everybody out.
func (l *connLimiter) acquire(s *unauthenticatedConn) (ok bool, out *unauthenticatedConn) {
	s.fromPeer = s.fromPeer || (l.isPeer != nil && l.isPeer(s.from.Addr()))
	s.source = sourcePrefix(s.from.Addr(), s.fromPeer)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.perSource[s.source] >= maxUnauthenticatedPerIP {
		return false, nil
	}
	if l.perSource == nil {
		l.perSource = map[netip.Prefix]int{}
		l.conns = map[*unauthenticatedConn]bool{}
	}
	l.perSource[s.source]++
	if s.fromPeer {
		return true, nil
	}
	if len(l.conns) >= maxUnauthenticated {
		for out = range l.conns { // pick a random connection
			break
		}
	}
	l.conns[s] = true
	return true, out
}

// release frees the slot of s.
func (l *connLimiter) release(s *unauthenticatedConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.conns, s)
	l.perSource[s.source]--
	if l.perSource[s.source] <= 0 {
		delete(l.perSource, s.source)
	}
}

// gossipTotal returns the counter to which s adds: the bytes of gossip read from the open connections of members, or of
// strangers.
func (l *connLimiter) gossipTotal(s *unauthenticatedConn) *atomic.Int64 {
	if s.fromPeer {
		return &l.peerBytes
	}
	return &l.strangerBytes
}

// waitForHandshake waits until s may begin its TLS handshake. It returns false if that takes too
// long.
func (l *connLimiter) waitForHandshake(ctx context.Context, s *unauthenticatedConn) bool {
	if s.fromPeer {
		return true
	}
	l.mu.Lock()
	if l.handshakes == nil {
		l.handshakes = rate.NewLimiter(handshakeRate, handshakeBurst)
	}
	l.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, handshakeWait)
	defer cancel()
	return l.handshakes.Wait(ctx) == nil // Wait fails at once, without taking a token, if it would miss the deadline
}
