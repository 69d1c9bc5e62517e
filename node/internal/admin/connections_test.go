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

func (c *hostConn) Close() error {
	c.closed = true
	return nil
}

// oneAtATime is a listener that accepts next.
type oneAtATime struct {
	net.Listener
	next *hostConn
}

func (l *oneAtATime) Accept() (net.Conn, error) { return l.next, nil }

// One host opens many connections from the addresses of its /64. Only that host's connections are closed.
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
	crowd := netip.MustParseAddr("2001:db8::1")
	for range 3 * maxConnections {
		connect(crowd)
		crowd = crowd.Next()
	}
	late := connect(netip.MustParseAddr("192.0.2.2"))
	open := 0
	for _, c := range all {
		if !c.closed {
			open++
		}
	}
	if open != maxConnections {
		t.Errorf("%d connections are open, want %d", open, maxConnections)
	}
	if early.closed {
		t.Error("another host's connection from before the crowd is closed, want it open")
	}
	if late.closed {
		t.Error("another host's connection from after the crowd is closed, want it open")
	}
}
