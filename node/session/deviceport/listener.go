package deviceport

import (
	"hash/maphash"
	"net"
	"net/netip"
	"slices"
	"sync"

	"golang.org/x/time/rate"
)

// Limits on unauthenticated connections, which carry no device session.
const (
	maxUnauthenticated = 1024 // open at once

	// Each connection costs a TLS handshake. A source first uses the small rate limit of its hash slot, then a shared limit,
	// which allows for many devices behind one address. The fixed number of slots bounds the total rate. A flood from n other
	// sources exhausts a given device's slot with a probability of at most n/sourceSlots.
	sourceRate, sourceBurst = 1, 8 // connections per second, and burst size
	sharedRate, sharedBurst = 200, 1024
	sourceSlots             = 1024 // rate limiters, assigned to sources by a keyed hash
)

// listener limits unauthenticated connections. At the limit it closes the oldest connection of the source that has the most, so
// that idle connections cannot lock out other clients.
type listener struct {
	net.Listener
	seed    maphash.Seed
	shared  *rate.Limiter
	sources [sourceSlots]*rate.Limiter // only Accept uses them

	mu              sync.Mutex               // guards the fields below, and conn.closed
	unauthenticated map[netip.Prefix][]*conn // the oldest first
	count           int
}

// conn is an accepted connection.
type conn struct {
	net.Conn
	listener *listener
	from     netip.AddrPort
	closed   bool
}

func limit(l net.Listener) *listener {
	return &listener{
		Listener: l, seed: maphash.MakeSeed(), shared: rate.NewLimiter(sharedRate, sharedBurst), unauthenticated: map[netip.Prefix][]*conn{},
	}
}

// source returns the remote IPv4 address of c, or the /64 of its IPv6 address, because one host can use any address in a /64.
func (c *conn) source() netip.Prefix {
	p, _ := c.from.Addr().Prefix(min(c.from.Addr().BitLen(), 64)) // the length is valid
	return p
}

// Accept implements net.Listener. It closes connections that exceed the rates.
func (l *listener) Accept() (net.Conn, error) {
	for {
		inner, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		from, _ := netip.ParseAddrPort(inner.RemoteAddr().String()) // a TCP address
		c := &conn{Conn: inner, listener: l, from: netip.AddrPortFrom(from.Addr().Unmap().WithZone(""), from.Port())}
		if l.allow(c.source()) {
			c.setUnauthenticated(true)
			return c, nil
		}
		_ = inner.Close()
	}
}

func (l *listener) allow(source netip.Prefix) bool {
	own := &l.sources[maphash.Comparable(l.seed, source)%sourceSlots]
	if *own == nil {
		*own = rate.NewLimiter(sourceRate, sourceBurst)
	}
	return (*own).Allow() || l.shared.Allow()
}

// setUnauthenticated sets whether c counts against maxUnauthenticated. It may close another connection to make room.
func (c *conn) setUnauthenticated(anonymous bool) {
	l, source := c.listener, c.source()
	var evicted *conn
	l.mu.Lock()
	switch i := slices.Index(l.unauthenticated[source], c); {
	case anonymous && i < 0 && !c.closed:
		l.unauthenticated[source] = append(l.unauthenticated[source], c)
		if l.count++; l.count > maxUnauthenticated {
			evicted = l.oldestOfBusiest()
		}
	case !anonymous && i >= 0:
		l.count--
		if l.unauthenticated[source] = slices.Delete(l.unauthenticated[source], i, i+1); len(l.unauthenticated[source]) == 0 {
			delete(l.unauthenticated, source)
		}
	}
	l.mu.Unlock()
	if evicted != nil {
		_ = evicted.Close()
	}
}

// oldestOfBusiest returns the oldest connection of the source that has the most. l.mu is held.
func (l *listener) oldestOfBusiest() *conn {
	var most []*conn
	for _, conns := range l.unauthenticated {
		if len(conns) > len(most) {
			most = conns
		}
	}
	return most[0]
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.listener.mu.Lock()
	c.closed = true
	c.listener.mu.Unlock()
	c.setUnauthenticated(false)
	return c.Conn.Close()
}
