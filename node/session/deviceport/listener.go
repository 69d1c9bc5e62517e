package deviceport

import (
	"hash/maphash"
	"net"
	"net/netip"
	"slices"
	"sync"

	"golang.org/x/time/rate"
)

// Limits of connections that carry no device's session.
const (
	maxStrangers = 1024 // open at once

	// Each connection costs a TLS handshake. A source draws on the small allowance of its slot, and beyond that on a shared
	// one, which serves many devices behind one address. The slots bound the total rate. A flood from n other sources uses up
	// the slot of a device with a probability of at most n/sourceSlots.
	sourceRate, sourceBurst = 1, 8 // connections per second, and at once
	sharedRate, sharedBurst = 200, 1024
	sourceSlots             = 1024 // of allowances, which sources share by a keyed hash
)

// listener bounds the connections of strangers. To make room it closes the oldest connection of the source that has the
// most, so that idle connections keep nobody else out.
type listener struct {
	net.Listener
	seed    maphash.Seed
	shared  *rate.Limiter
	sources [sourceSlots]*rate.Limiter // only Accept uses them

	mu        sync.Mutex               // guards the fields below, and conn.closed
	strangers map[netip.Prefix][]*conn // the oldest first
	count     int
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
		Listener: l, seed: maphash.MakeSeed(), shared: rate.NewLimiter(sharedRate, sharedBurst), strangers: map[netip.Prefix][]*conn{},
	}
}

// source returns the address of c, or its /64: one IPv6 host can have any address of that.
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
			c.setStranger(true)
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

// setStranger says whether c counts against maxStrangers. It may close another connection.
func (c *conn) setStranger(stranger bool) {
	l, source := c.listener, c.source()
	var evicted *conn
	l.mu.Lock()
	switch i := slices.Index(l.strangers[source], c); {
	case stranger && i < 0 && !c.closed:
		l.strangers[source] = append(l.strangers[source], c)
		if l.count++; l.count > maxStrangers {
			evicted = l.oldestOfBusiest()
		}
	case !stranger && i >= 0:
		l.count--
		if l.strangers[source] = slices.Delete(l.strangers[source], i, i+1); len(l.strangers[source]) == 0 {
			delete(l.strangers, source)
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
	for _, conns := range l.strangers {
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
	c.setStranger(false)
	return c.Conn.Close()
}
