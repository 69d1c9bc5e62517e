package mesh

import (
	"context"
	"net"
	"net/netip"
	"sync/atomic"
)

// SentBytes returns the TCP and UDP payload that this gateway has sent on the mesh's sockets: gossip, links, what it
// relays, and its answers to newcomers.
func (m *Mesh) SentBytes() uint64 { return m.sent.Load() }

// countingNetwork is a Network whose sockets count the bytes that they send.
type countingNetwork struct {
	Network
	sent *atomic.Uint64
}

func (n countingNetwork) ListenPacket(addr string) (net.PacketConn, error) {
	c, err := n.Network.ListenPacket(addr)
	if err != nil {
		return nil, err
	}
	return countingPacketConn{c, n.sent}, nil
}

func (n countingNetwork) Listen(addr string) (net.Listener, error) {
	l, err := n.Network.Listen(addr)
	if err != nil {
		return nil, err
	}
	return countingListener{l, n.sent}, nil
}

func (n countingNetwork) Dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error) {
	c, err := n.Network.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return countingConn{c, n.sent}, nil
}

type countingPacketConn struct {
	net.PacketConn
	sent *atomic.Uint64
}

func (c countingPacketConn) WriteTo(b []byte, to net.Addr) (int, error) {
	n, err := c.PacketConn.WriteTo(b, to)
	c.sent.Add(uint64(n))
	return n, err
}

type countingListener struct {
	net.Listener
	sent *atomic.Uint64
}

func (l countingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return countingConn{c, l.sent}, nil
}

type countingConn struct {
	net.Conn
	sent *atomic.Uint64
}

func (c countingConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.sent.Add(uint64(n))
	return n, err
}

// CloseWrite closes the sending direction, if the connection can do that.
func (c countingConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}
