package admin

import (
	"net"
	"net/netip"
	"slices"
	"sync"
)

// maxConnections limits the memory and file descriptors that clients of the admin port can consume.
const maxConnections = 512

// fairListener keeps at most maxConnections open. To make room it closes the oldest connection of the host that has the most, so
// that one host's idle connections cannot lock others out.
type fairListener struct {
	net.Listener
	mu     sync.Mutex                   // guards the fields below
	byHost map[netip.Prefix][]*fairConn // the oldest first
	open   int
}

type fairConn struct {
	net.Conn
	l    *fairListener
	host netip.Prefix
}

func limitConnections(l net.Listener) net.Listener {
	return &fairListener{Listener: l, byHost: map[netip.Prefix][]*fairConn{}}
}

func (l *fairListener) Accept() (net.Conn, error) {
	inner, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	from, _ := netip.ParseAddrPort(inner.RemoteAddr().String())
	addr := from.Addr().Unmap()
	host, _ := addr.Prefix(min(addr.BitLen(), 64)) // one IPv6 host can have any address of a /64
	c := &fairConn{inner, l, host}
	if victim := l.add(c); victim != nil {
		_ = victim.Close()
	}
	return c, nil
}

// add registers c and returns the connection to close to make room for it, if any.
func (l *fairListener) add(c *fairConn) (victim *fairConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.open >= maxConnections {
		most := 0
		for _, conns := range l.byHost {
			if len(conns) > most {
				most, victim = len(conns), conns[0]
			}
		}
	}
	l.byHost[c.host] = append(l.byHost[c.host], c)
	l.open++
	return victim
}

func (c *fairConn) Close() error {
	l := c.l
	l.mu.Lock()
	if i := slices.Index(l.byHost[c.host], c); i >= 0 {
		l.open--
		if l.byHost[c.host] = slices.Delete(l.byHost[c.host], i, i+1); len(l.byHost[c.host]) == 0 {
			delete(l.byHost, c.host)
		}
	}
	l.mu.Unlock()
	return c.Conn.Close()
}
