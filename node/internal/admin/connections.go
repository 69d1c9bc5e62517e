package admin

import (
	"crypto/tls"
	"net"
	"net/netip"
	"slices"
	"sync"
)

// maxConnections limits the memory and file descriptors that clients of the admin port can consume.
const maxConnections = 512

// fairListener keeps at most maxConnections connections open. At the limit, it finds the host with the most connections
// and closes that host's oldest connection. One host's idle connections therefore cannot lock other hosts out.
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

func limitConnections(l net.Listener) *fairListener {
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
	c := &fairConn{Conn: inner, l: l, host: host}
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
				most = len(conns)
				victim = conns[0]
			}
		}
	}
	l.byHost[c.host] = append(l.byHost[c.host], c)
	l.open++
	return victim
}

// maxHTTP2 limits the connections that speak HTTP/2. Each may hold many requests in memory, and an HTTP/1 connection
// only one.
const maxHTTP2 = 32

// limitHTTP2 returns a copy of config that offers HTTP/2 only while at most maxHTTP2 connections are open. It replaces
// GetConfigForClient.
func (l *fairListener) limitHTTP2(config *tls.Config) *tls.Config {
	both, http1 := config.Clone(), config.Clone()
	http1.NextProtos = slices.DeleteFunc(slices.Clone(config.NextProtos), func(p string) bool { return p == "h2" })
	both.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.open > maxHTTP2 {
			return http1, nil
		}
		return nil, nil // keeps the configuration
	}
	return both
}

func (c *fairConn) Close() error {
	l := c.l
	l.mu.Lock()
	if i := slices.Index(l.byHost[c.host], c); i >= 0 {
		l.open--
		l.byHost[c.host] = slices.Delete(l.byHost[c.host], i, i+1)
		if len(l.byHost[c.host]) == 0 {
			delete(l.byHost, c.host)
		}
	}
	l.mu.Unlock()
	return c.Conn.Close()
}
