package admin

import (
	"net"
	"net/netip"
	"testing"
)

// hostConn is a connection that only knows its host and whether it is closed.
type hostConn struct {
	net.Conn
	host   netip.Addr
	closed bool
}

func (c *hostConn) RemoteAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(c.host, 1))
}
func (c *hostConn) Close() error { c.closed = true; return nil }

// oneAtATime is a listener that accepts next.
type oneAtATime struct {
	net.Listener
	next *hostConn
}

func (l *oneAtATime) Accept() (net.Conn, error) { return l.next, nil }

func TestCrowdOfConnectionsKeepsNobodyOut(t *testing.T) {
	inner := &oneAtATime{}
	l := limitConnections(inner)
	var all []*hostConn
	connect := func(host netip.Addr) *hostConn {
		inner.next = &hostConn{host: host}
		if _, err := l.Accept(); err != nil {
			t.Fatal(err)
		}
		all = append(all, inner.next)
		return inner.next
	}
	early := connect(netip.MustParseAddr("192.0.2.1"))
	for i, crowd := 0, netip.MustParseAddr("2001:db8::1"); i < 3*maxConnections; i, crowd = i+1, crowd.Next() {
		connect(crowd)
	}
	late := connect(netip.MustParseAddr("192.0.2.2"))
	open := 0
	for _, c := range all {
		if !c.closed {
			open++
		}
	}
	if early.closed || late.closed || open != maxConnections {
		t.Errorf("%d are open; closed: the early one %v, the late one %v", open, early.closed, late.closed)
	}
}
