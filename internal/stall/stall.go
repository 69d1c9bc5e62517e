// Package stall ends the responses of an HTTP server whose client has stopped reading.
//
// [http.Server.WriteTimeout] limits a whole response, so it would also end a slow download and an idle stream. This
// package limits only the time for which a write makes no progress.
package stall

import (
	"errors"
	"net"
	"os"
	"runtime"
	"sync"
	"time"
)

// Timeout is how long a client may take no data that waits for it.
const Timeout = 30 * time.Second

// maxChunk is the most that is written under one deadline, in bytes.
const maxChunk = 16 << 10

// retryInterval is how often a blocked write is tried again. Linux wakes a writer only when a third of the socket's
// buffer is free, for which a slow reader may need minutes. A new write succeeds as soon as there is any room.
const retryInterval = time.Second

// canRetry is false on Windows, where a write that has timed out does not report how much of it was sent.
const canRetry = runtime.GOOS != "windows"

// Listener returns a listener whose connections are of the type [*Conn]. It belongs below TLS, which cannot continue
// after a timeout.
func Listener(l net.Listener) net.Listener { return listener{l} }

type listener struct{ net.Listener }

func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &Conn{Conn: c}, nil
}

// Conn is a connection that closes itself when a write has made no progress for [Timeout], or has missed its deadline.
type Conn struct {
	net.Conn

	mu       sync.Mutex // guards deadline, and orders the changes of the inner connection's write deadline
	deadline time.Time  // the caller's write deadline; zero: none
}

// Write implements [net.Conn].
func (c *Conn) Write(b []byte) (written int, err error) {
	progress := time.Now()
	for written < len(b) {
		if err := c.renewDeadline(); err != nil {
			return written, err
		}

		n, err := c.Conn.Write(b[written:min(len(b), written+maxChunk)])
		written += n
		if n > 0 {
			progress = time.Now()
		}

		if err == nil {
			continue
		}

		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return written, err
		}

		if !canRetry || c.isOverdue() || time.Since(progress) >= Timeout {
			c.reset()
			return written, err
		}
	}
	return written, nil
}

// reset closes the connection, and drops the data that the kernel still holds for it.
func (c *Conn) reset() {
	if tcp, ok := c.Conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0) // fails only if the connection is closed
	}
	_ = c.Conn.Close() // the write reports the cause
}

// isOverdue reports whether the caller's write deadline has passed.
func (c *Conn) isOverdue() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.deadline.IsZero() && !time.Now().Before(c.deadline)
}

func (c *Conn) renewDeadline() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.Conn.SetWriteDeadline(endOfAttempt(c.deadline))
}

// endOfAttempt returns the deadline of an attempt to write that begins now, given the caller's deadline.
func endOfAttempt(deadline time.Time) time.Time {
	end := time.Now().Add(Timeout)
	if canRetry {
		end = time.Now().Add(retryInterval)
	}

	if !deadline.IsZero() && deadline.Before(end) {
		return deadline
	}
	return end
}

// SetWriteDeadline implements [net.Conn].
func (c *Conn) SetWriteDeadline(t time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.deadline = t
	return c.Conn.SetWriteDeadline(endOfAttempt(t))
}

// SetDeadline implements [net.Conn].
func (c *Conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

// CloseWrite closes the sending direction, if the network supports that. Package http does so before it closes a
// connection with unread data, so that the client gets the response.
func (c *Conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
