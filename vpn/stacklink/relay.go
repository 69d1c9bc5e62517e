package stacklink

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"gvisor.dev/gvisor/pkg/waiter"
)

const (
	// resetPatience is how long a reset waits behind data of which the receiver takes nothing.
	resetPatience = 30 * time.Second
	// closedPatience is how long the host's peer has to take the last data of a connection that has ended in the tunnel.
	closedPatience = 2 * time.Hour
	// halfClosedPatience is how long the tunnel's peer may send no data after the host's peer has closed its direction.
	halfClosedPatience = 2 * time.Hour

	halfClosedPause = 4 * time.Minute       // between two checks of the age of a half-closed connection
	maxDrainPause   = 50 * time.Millisecond // between two checks of the queues, which do not signal changes
)

// CopyFunc copies one direction of a connection to dst. It returns nil at EOF, and otherwise the error of either side.
type CopyFunc func(dst io.Writer) error

// Relay joins c to a connection of the host, so that the peers of both see the events of a single connection.
// fromHost must copy from host, and fromTunnel from c. host should have CloseWrite and SetLinger like *net.TCPConn;
// without CloseWrite, a FIN from the tunnel ends both directions.
//
// A FIN is passed on in its direction. A reset or timeout is passed on as a reset, after the data that came before it.
// The end of ctx resets both connections at once. They are also reset if the tunnel's peer sends no data for two hours
// after the host's FIN. Relay closes both connections, and returns when the stack holds no more data for them.
func (c *Conn) Relay(ctx context.Context, host net.Conn, fromHost, fromTunnel CopyFunc) {
	r := &relay{tunnel: c, host: hostEnd{conn: host}}
	defer c.Close()
	defer host.Close()
	defer context.AfterFunc(ctx, r.abort)()
	working, fail := context.WithCancel(ctx)
	defer fail()
	var g errgroup.Group
	for _, direction := range []func() bool{
		func() bool { return r.copyToTunnel(fromHost) },
		func() bool { return r.copyToHost(fromTunnel) },
	} {
		g.Go(func() error {
			if !direction() {
				fail()
			}
			return nil
		})
	}
	orderly := r.awaitEnd(working) && !c.Broken()
	if orderly {
		_ = host.SetWriteDeadline(time.Now().Add(closedPatience)) // fails only if host is closed
		_ = g.Wait()                                              // always nil
	}
	if !orderly || working.Err() != nil {
		r.drain(ctx)
		r.abort()
	}
	_ = g.Wait()
}

// relay is the state of [Conn.Relay].
type relay struct {
	tunnel *Conn
	host   hostEnd

	copiedToTunnel atomic.Bool // copyToTunnel has ended
	copiedToHost   atomic.Bool // copyToHost has ended
}

// awaitEnd waits for the end of the tunnel's connection. It returns false if ctx or halfClosedPatience ends first.
//
// A program that never closes its socket answers keepalives for ever, and nothing reads the host's socket after a FIN.
func (r *relay) awaitEnd(ctx context.Context) bool {
	written := int64(-1) // to the host, at the last check after the host's FIN
	var moved time.Time
	for {
		pause, cancel := context.WithTimeout(ctx, halfClosedPause)
		ended := r.tunnel.await(pause, waiter.EventHUp, r.tunnel.ended)
		cancel()
		if ended || ctx.Err() != nil {
			return ended
		}
		if !r.copiedToTunnel.Load() {
			continue
		}
		if current := r.host.written.Load(); current != written {
			written = current
			moved = time.Now()
		} else if time.Since(moved) >= halfClosedPatience {
			return false
		}
	}
}

// copyToTunnel reports whether its direction has ended with a FIN.
func (r *relay) copyToTunnel(fromHost CopyFunc) bool {
	defer r.copiedToTunnel.Store(true)
	err := fromHost(r.tunnel)
	switch {
	case r.tunnel.Broken():
		return false
	case err != nil || r.host.writeTookReset():
		r.host.broken.Store(true)
		return false
	}
	return r.tunnel.CloseWrite() == nil
}

// copyToHost reports whether its direction has ended with a FIN.
func (r *relay) copyToHost(fromTunnel CopyFunc) bool {
	defer r.copiedToHost.Store(true)
	if fromTunnel(&r.host) != nil {
		return false
	}
	if !r.tunnel.ended() {
		r.tunnel.KeepAlive(halfClosedProbes)
	}
	return r.host.closeWrite()
}

// backlog describes one direction of a relay.
type backlog struct {
	copying        bool
	written        int64 // bytes since the start
	unacknowledged int   // bytes
}

func (b backlog) isEmpty() bool { return !b.copying && b.unacknowledged == 0 }

// backlogs returns zero for a direction whose receiver is gone.
func (r *relay) backlogs() (toTunnel, toHost backlog) {
	if !r.tunnel.Broken() {
		toTunnel = backlog{
			copying:        !r.copiedToTunnel.Load(),
			written:        r.tunnel.written.Load(),
			unacknowledged: r.tunnel.unacknowledged(),
		}
	}
	if !r.host.broken.Load() {
		toHost = backlog{
			copying:        !r.copiedToHost.Load(),
			written:        r.host.written.Load(),
			unacknowledged: unacknowledgedBy(r.host.conn),
		}
	}
	return toTunnel, toHost
}

// drain waits until the surviving peer has acknowledged all that the other peer has sent, or has stopped taking it.
func (r *relay) drain(ctx context.Context) {
	var last [2]backlog
	var moved time.Time
	for pause := time.Millisecond; ctx.Err() == nil; pause = min(2*pause, maxDrainPause) {
		toTunnel, toHost := r.backlogs()
		if toTunnel.isEmpty() && toHost.isEmpty() {
			return
		}
		if current := [2]backlog{toTunnel, toHost}; current != last {
			last = current
			moved = time.Now()
		} else if time.Since(moved) >= resetPatience {
			return
		}
		time.Sleep(pause)
	}
}

// abort closes both connections with RST. The host comes first: an endpoint that has ended in order discards its unread
// data and then reports EOF, which must not reach the host as a FIN.
func (r *relay) abort() {
	Reset(r.host.conn)
	r.tunnel.endpoint.Abort()
}

// Reset closes a connection of the host, with RST if it has SetLinger like *net.TCPConn.
func Reset(host net.Conn) {
	if l, ok := host.(interface{ SetLinger(sec int) error }); ok {
		_ = l.SetLinger(0) // fails if it is closed already
	}
	host.Close()
}

// hostEnd writes to the host's connection of a relay.
type hostEnd struct {
	conn      net.Conn
	written   atomic.Int64 // bytes
	broken    atomic.Bool  // the connection has been reset, or has timed out
	tookReset atomic.Bool  // see writeTookReset
	writing   sync.Mutex   // held during Write
}

// Write implements io.Writer.
func (h *hostEnd) Write(b []byte) (int, error) {
	h.writing.Lock()
	defer h.writing.Unlock()
	n, err := h.conn.Write(b)
	h.written.Add(int64(n))
	if err != nil {
		h.tookReset.Store(!errors.Is(err, syscall.EPIPE)) // with EPIPE, a FIN or a failed read came first
		h.broken.Store(true)
	}
	return n, err
}

// writeTookReset reports whether an EOF was no FIN. A socket reports a reset only to one call. If that call is a write,
// a read returns EOF.
func (h *hostEnd) writeTookReset() bool {
	if isDisconnected(h.conn) { // so a Write that has begun cannot block
		h.writing.Lock()
		defer h.writing.Unlock()
	}
	return h.tookReset.Load()
}

// closeWrite sends a FIN, and reports whether that was possible.
func (h *hostEnd) closeWrite() bool {
	end := h.conn.Close
	if c, ok := h.conn.(interface{ CloseWrite() error }); ok {
		end = c.CloseWrite
	}
	if end() != nil {
		h.broken.Store(true)
		return false
	}
	return true
}
