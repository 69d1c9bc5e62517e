package proxy

import (
	"context"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// halfClosedTimeout is the idle timeout of a half-closed connection, whose other side may be gone.
const halfClosedTimeout = 5 * time.Minute

// clientConn is a connection from a local program.
type clientConn struct {
	net.Conn
	socket  *net.TCPConn // same as Conn; not embedded, because its WriteTo would skip pending
	pending []byte       // bytes pushed back by unread
	closed  chan struct{}
	once    sync.Once
}

func newClientConn(socket *net.TCPConn) *clientConn {
	return &clientConn{Conn: socket, socket: socket, closed: make(chan struct{})}
}

func (c *clientConn) unread(data []byte) { c.pending = slices.Concat(data, c.pending) }

func (c *clientConn) Read(b []byte) (int, error) {
	if len(c.pending) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.pending)
	c.pending = c.pending[n:]
	return n, nil
}

func (c *clientConn) CloseWrite() error { return c.socket.CloseWrite() }

func (c *clientConn) Close() error {
	defer c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// reset closes the connection with a TCP reset, so that the client does not mistake a failure for EOF.
func (c *clientConn) reset() {
	_ = c.socket.SetLinger(0)
	_ = c.Close()
}

// refuse sends a final response. It drains the client's unread data, which would otherwise cause a reset that can overtake the
// response. Errors are ignored: they mean that the client is gone.
func (c *clientConn) refuse(answer []byte) {
	_ = c.SetDeadline(time.Now().Add(time.Second))
	_, _ = c.Write(answer)
	_ = c.CloseWrite()
	_, _ = io.CopyN(io.Discard, c, maxHeaderBytes)
}

// relay sends the greeting to the client, copies in both directions until both have ended, and closes both connections.
func (c *clientConn) relay(ctx context.Context, server net.Conn, greeting []byte) {
	defer c.Close()
	defer server.Close()
	abort := func() {
		c.reset()
		if s, ok := server.(interface{ reset() }); ok {
			s.reset()
		}
		_ = server.Close()
	}
	defer context.AfterFunc(ctx, abort)()
	_ = c.SetDeadline(time.Time{})
	if _, err := c.Write(greeting); err != nil {
		abort()
		return
	}
	var halfClosed atomic.Bool
	var group errgroup.Group
	for _, ends := range [][2]net.Conn{{c, server}, {server, c}} {
		group.Go(func() error {
			to, from := ends[0], ends[1]
			if _, err := io.Copy(to, idleReader{from, &halfClosed}); err != nil {
				abort()
				return nil
			}
			halfClosed.Store(true)
			_ = to.SetReadDeadline(time.Now().Add(halfClosedTimeout))
			if half, ok := to.(interface{ CloseWrite() error }); ok {
				_ = half.CloseWrite() // the other direction notices a broken connection
			}
			return nil
		})
	}
	_ = group.Wait()
}

// idleReader renews the deadline of a half-closed connection at each read.
type idleReader struct {
	conn       net.Conn
	halfClosed *atomic.Bool
}

func (r idleReader) Read(b []byte) (int, error) {
	if r.halfClosed.Load() {
		_ = r.conn.SetReadDeadline(time.Now().Add(halfClosedTimeout))
	}
	return r.conn.Read(b)
}
