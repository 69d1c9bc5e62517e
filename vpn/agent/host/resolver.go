package host

import (
	"context"
	"net"
	"net/netip"
	"sync/atomic"
)

// NewResolver returns a resolver that queries the given name servers instead of the system's. It calls servers for each query,
// and moves to the next server when one does not respond. If the list is empty, it queries the system's server, also through
// dial. For the network "udp", dial must return a net.PacketConn.
func NewResolver(servers func() []netip.Addr, dial func(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error)) *net.Resolver {
	var current atomic.Uint32
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
		turn := current.Load()
		next := func() { current.CompareAndSwap(turn, turn+1) } // concurrent failures count once
		server, _ := netip.ParseAddrPort(address)               // package net passes a literal address
		if all := servers(); len(all) > 0 {
			server = netip.AddrPortFrom(all[turn%uint32(len(all))], 53)
		}
		conn, err := dial(ctx, network, server)
		if err != nil {
			next()
			return nil, err
		}
		if udp, ok := conn.(datagramConn); ok {
			return queryConn{udp, next}, nil
		}
		return conn, nil
	}}
}

// datagramConn is a connected UDP socket. Package net frames its queries for TCP unless it sees a net.PacketConn.
type datagramConn interface {
	net.Conn
	net.PacketConn
}

// queryConn calls failed when the name server does not respond.
type queryConn struct {
	datagramConn
	failed func()
}

func (c queryConn) Read(b []byte) (int, error) {
	n, err := c.datagramConn.Read(b)
	if err != nil {
		c.failed()
	}
	return n, err
}
