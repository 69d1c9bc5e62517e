// Package wsconn carries datagrams over a WebSocket (RFC 6455), for networks that block UDP. It implements both client
// and server.
//
// A binary message holds one or more whole datagrams. Each datagram is preceded by its length, as two big-endian bytes.
// See docs/client.md#where-udp-is-blocked.
package wsconn

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"

	"github.com/coder/websocket"
	"golang.org/x/sync/errgroup"
)

// Path is the URL path of the WebSocket.
const Path = "/v1/wireguard"

const (
	prefixSize = 2
	maxMessage = 1<<16 - 1 // bytes; a buffer has one spare byte, to detect longer messages
	maxHeader  = 16 << 10  // limit of the server's response header, in bytes

	// maxDatagrams bounds the memory that the datagrams of one message take. No more fit, because those of WireGuard
	// have at least 32 bytes.
	maxDatagrams = 2048
)

var errMalformed = errors.New("malformed WebSocket message")

type buffer [maxMessage + 1]byte

// buffers is a shared pool, so that an idle connection holds no buffer.
var buffers = sync.Pool{New: func() any { return new(buffer) }}

// release returns the buffer that m is a prefix of to the pool.
func release(m []byte) { buffers.Put((*buffer)(m[:cap(m)])) }

// split appends the datagrams in message m to datagrams. They alias m, with their capacity limited to their length.
func split(datagrams [][]byte, m []byte) ([][]byte, error) {
	for len(m) > 0 {
		if len(m) < prefixSize || len(datagrams) == maxDatagrams {
			return nil, errMalformed
		}
		end := prefixSize + int(binary.BigEndian.Uint16(m))
		if end == prefixSize || end > len(m) {
			return nil, errMalformed
		}
		datagrams = append(datagrams, m[prefixSize:end:end])
		m = m[end:]
	}
	return datagrams, nil
}

// Conn is an open WebSocket. Its owner must call Run.
type Conn struct {
	socket *websocket.Conn
	cork   *corkedConn  // nil at the server, which writes a message in one piece
	tcp    *net.TCPConn // under the WebSocket; nil if there is none
}

// Accept upgrades an HTTP request, which has arrived on c, to a WebSocket. On error, it has already written the
// response.
func Accept(w http.ResponseWriter, r *http.Request, c net.Conn) (*Conn, error) {
	socket, err := websocket.Accept(w, r, nil)
	if err != nil {
		return nil, err
	}
	return &Conn{socket: socket, tcp: tcpUnder(c)}, nil
}

// tcpUnder returns the TCP connection that c is or wraps, or nil.
func tcpUnder(c net.Conn) *net.TCPConn {
	for {
		wrapper, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			tcp, _ := c.(*net.TCPConn)
			return tcp
		}
		c = wrapper.NetConn()
	}
}

// Upgrade opens the WebSocket on c, a new TLS connection to host (HOST:PORT). It follows no redirects. ctx applies only
// to the upgrade. On error, c is closed.
func Upgrade(ctx context.Context, c net.Conn, host string) (*Conn, error) {
	cork := &corkedConn{Conn: c}
	client := &http.Client{
		Transport: &http.Transport{
			DialTLSContext:         func(context.Context, string, string) (net.Conn, error) { return cork, nil },
			MaxResponseHeaderBytes: maxHeader,
			DisableCompression:     true,
		},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	options := &websocket.DialOptions{HTTPClient: client}
	socket, answer, err := websocket.Dial(ctx, "wss://"+host+Path, options) //nolint:bodyclose // Dial closes it
	if err == nil {
		return &Conn{socket, cork, tcpUnder(c)}, nil
	}
	_ = c.Close() // err is more informative
	if answer != nil && answer.StatusCode != http.StatusSwitchingProtocols {
		return nil, fmt.Errorf("the server is not a gateway: it answers %d %s",
			answer.StatusCode, http.StatusText(answer.StatusCode))
	}
	return nil, err
}

// Run sends the datagrams from q, and calls the function receive with the datagrams of each incoming message. That
// function may overwrite the datagrams, but must not retain them. When the connection fails or ctx is done, Run closes
// the connection and returns an error.
func (c *Conn) Run(ctx context.Context, q *Queue, receive func(datagrams [][]byte)) error {
	c.socket.SetReadLimit(-1) // Conn.read enforces the limit
	group, ctx := errgroup.WithContext(ctx)
	// closing the socket unblocks calls; a cancellable context would allocate per call
	calls := context.WithoutCancel(ctx)
	group.Go(func() error {
		<-ctx.Done()
		if c.tcp != nil { // first, or TLS would wait 5 s for a stalled connection to take its closing alert
			_ = c.tcp.Close()
		}
		_ = c.socket.CloseNow() // the first error is more informative
		return ctx.Err()
	})
	group.Go(func() error { return c.read(calls, receive) })
	group.Go(func() error {
		awaitRoom := limitUnsent(c.tcp)
		for {
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-q.filled:
			}
			if err := c.drain(calls, q, awaitRoom); err != nil {
				return err
			}
		}
	})
	return group.Wait()
}

// drain sends messages until q is empty. Datagrams stay in q, where they can be dropped, until the kernel has room for
// them.
func (c *Conn) drain(ctx context.Context, q *Queue, awaitRoom func()) error {
	for m := q.take(); m != nil; m = q.take() {
		if err := c.write(ctx, m); err != nil {
			return err
		}
		awaitRoom()
	}
	return nil
}

func (c *Conn) read(ctx context.Context, receive func([][]byte)) error {
	var datagrams [][]byte
	for {
		kind, r, err := c.socket.Reader(ctx)
		if err != nil {
			return err
		}
		b := buffers.Get().(*buffer)
		n, err := readMessage(r, b)
		if err != nil {
			return err
		}
		if datagrams, err = split(datagrams[:0], b[:n]); err != nil || kind != websocket.MessageBinary {
			return errMalformed
		}
		receive(datagrams)
		clear(datagrams)
		buffers.Put(b)
	}
}

// readMessage reads r to its end, and returns the size.
func readMessage(r io.Reader, b *buffer) (size int, err error) {
	for err == nil && size <= maxMessage {
		var n int
		n, err = r.Read(b[size:])
		size += n
	}
	switch {
	case size > maxMessage:
		return 0, errMalformed
	case err == io.EOF: //nolint:errorlint // a wrapped EOF is the end of the connection, in the middle of the message
		return size, nil
	}
	return 0, err
}

// write sends a message of the queue, and frees its buffer.
func (c *Conn) write(ctx context.Context, m []byte) error {
	defer release(m)
	send := func() error { return c.socket.Write(ctx, websocket.MessageBinary, m) }
	if c.cork == nil {
		return send()
	}
	return c.cork.together(send)
}

// corkedConn can coalesce writes. A WebSocket client masks and writes 4 KiB at a time, and each piece would cost a TLS
// record and a system call.
type corkedConn struct {
	net.Conn

	mu     sync.Mutex // guards the fields below, and orders writes
	corked bool
	held   []byte
}

// together coalesces the writes made during f into one. Only one goroutine may call it.
func (c *corkedConn) together(f func() error) error {
	c.mu.Lock()
	c.corked = true
	c.mu.Unlock()
	err := f()
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		_, err = c.Conn.Write(c.held)
	}
	c.corked = false
	c.held = c.held[:0]
	return err
}

// Write implements net.Conn.
func (c *corkedConn) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.corked {
		return c.Conn.Write(b)
	}
	c.held = append(c.held, b...)
	return len(b), nil
}
