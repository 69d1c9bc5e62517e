package mesh

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// Limits for connections whose remote side has not authenticated yet.
const (
	maxUnauthenticated      = 256 // in total, not counting addresses of members
	maxUnauthenticatedPerIP = 32  // from one source, see sourcePrefix
	peekTimeout             = 5 * time.Second
	helloBytes              = 64 << 10 // until the hello is read; a certificate takes 300
	gossipStreamLimit       = 1 << 20  // one memberlist stream: 3,000 members
	gossipBytes             = 16 << 20 // all open streams together; memberlist holds two copies

	// A TLS handshake costs about half a millisecond of CPU. Beyond this rate connections wait, and
	// are closed after handshakeWait.
	handshakeRate  = 100 // per second
	handshakeBurst = 200
	handshakeWait  = time.Second
)

// unauthenticatedConn is an accepted connection whose remote side has not authenticated yet. It counts against the limits until
// it is closed or authenticated.
type unauthenticatedConn struct {
	net.Conn
	from     netip.AddrPort
	limiter  *connLimiter
	fromPeer bool         // comes from an address of a member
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

// limitGossip applies the limits for a memberlist stream.
func (s *unauthenticatedConn) limitGossip() {
	s.limit(gossipStreamLimit)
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
		if s.quota -= int64(n); s.quota <= 0 {
			s.quota = -1
		}
	}
	if !s.countGossip(n) {
		return 0, errors.New("too much gossip from unauthenticated connections")
	}
	return n, err
}

// countGossip counts n bytes if this is a memberlist stream, and reports whether all such streams together are within
// gossipBytes.
func (s *unauthenticatedConn) countGossip(n int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.gossip || s.closed {
		return true
	}
	s.used += int64(n)
	return s.limiter.addGossipBytes(int64(n)) <= gossipBytes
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
		s.limiter.addGossipBytes(-s.used)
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

// connLimiter limits unauthenticated connections: their number, the rate of their TLS handshakes and the gossip bytes read from
// them. Connections from member addresses have separate slots, so a flood from elsewhere cannot displace them.
type connLimiter struct {
	isPeer func(netip.Addr) bool // reports whether a member is at the address; called without a lock; may be nil

	mu         sync.Mutex // guards the fields below
	conns      map[*unauthenticatedConn]bool
	perSource  map[netip.Prefix]int
	bytes      int64         // of gossip read from open connections
	handshakes *rate.Limiter // nil before the first handshake
}

// sourcePrefix returns the prefix under which a connection is counted. That is the address itself or, for a global IPv6 address
// of a non-member, its /64, in which one host may have any number of addresses. Private and link-local addresses are counted
// individually, because all gateways of a LAN share a /64.
func sourcePrefix(a netip.Addr, isMember bool) netip.Prefix {
	a = a.Unmap().WithZone("")
	bits := a.BitLen()
	if a.Is6() && !isMember && !a.IsLinkLocalUnicast() && !a.IsPrivate() && !a.IsLoopback() {
		bits = 64
	}
	p, _ := a.Prefix(bits) // the zero Addr yields the zero Prefix, a source like any other
	return p
}

// acquire admits s if its source has fewer than maxUnauthenticatedPerIP connections. If the total limit is reached, it returns a
// random other connection in out, which the caller closes. Refusing new connections instead would let a flood of idle
// connections lock everybody out.
func (l *connLimiter) acquire(s *unauthenticatedConn) (ok bool, out *unauthenticatedConn) {
	s.fromPeer = l.isPeer != nil && l.isPeer(s.from.Addr())
	s.source = sourcePrefix(s.from.Addr(), s.fromPeer)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.perSource[s.source] >= maxUnauthenticatedPerIP {
		return false, nil
	}
	if l.perSource == nil {
		l.perSource, l.conns = map[netip.Prefix]int{}, map[*unauthenticatedConn]bool{}
	}
	l.perSource[s.source]++
	if s.fromPeer {
		return true, nil
	}
	if len(l.conns) >= maxUnauthenticated {
		for out = range l.conns { // a random one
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
	if l.perSource[s.source]--; l.perSource[s.source] <= 0 {
		delete(l.perSource, s.source)
	}
}

// addGossipBytes adds n to the bytes of gossip read and returns the sum.
func (l *connLimiter) addGossipBytes(n int64) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.bytes += n
	return l.bytes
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
	return l.handshakes.Wait(ctx) == nil // fails at once, and takes no token, if it would miss the deadline
}
