package discovery

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
)

// Empty is a [LAN] without other hosts. It opens no socket.
type Empty struct{}

// Open implements [LAN].
func (Empty) Open(string, uint16, *slog.Logger) (Conn, error) {
	closed, cancel := context.WithCancel(context.Background())
	return emptyConn{closed, cancel}, nil
}

type emptyConn struct {
	closed context.Context
	close  func()
}

func (emptyConn) Announce([]byte) error { return nil }

func (c emptyConn) Receive(ctx context.Context) ([]byte, netip.AddrPort, error) {
	select {
	case <-ctx.Done():
		return nil, netip.AddrPort{}, ctx.Err()
	case <-c.closed.Done():
		return nil, netip.AddrPort{}, net.ErrClosed
	}
}

func (c emptyConn) Close() error {
	c.close()
	return nil
}
