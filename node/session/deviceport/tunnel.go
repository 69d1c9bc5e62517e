package deviceport

import (
	"context"
	"errors"
	"net/http"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
	"gatemesh/vpn/wsconn"
)

// TunnelPattern is where TunnelHandler is served.
const TunnelPattern = "GET " + wsconn.Path

// tunnelReview is the interval at which a WebSocket is checked for a session. It is closed if two checks in a row find none.
const tunnelReview = 5 * time.Second

var errUnused = errors.New("no session uses the connection")

// Stream is the WireGuard engine's end of a WebSocket.
type Stream interface {
	// Receive passes the device's datagrams to the engine.
	Receive(datagrams [][]byte)
	// InUse reports whether an authenticated session uses the connection.
	InUse() bool
	Close()
}

// TunnelHandler returns a handler for a Port that serves WireGuard over WebSocket. It calls open for each connection, with a
// non-blocking function that queues datagrams for the device. A connection counts as unauthenticated while no session uses it.
func TunnelHandler(open func(source netip.AddrPort, send func(datagrams [][]byte)) Stream) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		socket, err := wsconn.Accept(w, r)
		if err != nil {
			return
		}
		c, queue := r.Context().Value(connKey{}).(*conn), wsconn.NewQueue()
		stream := open(c.from, queue.Send)
		defer stream.Close()
		group, ctx := errgroup.WithContext(r.Context())
		group.Go(func() error { return reviewTunnel(ctx, c, stream) })
		group.Go(func() error {
			admitted := false
			return socket.Run(ctx, queue, func(datagrams [][]byte) {
				if stream.Receive(datagrams); !admitted && stream.InUse() { // exempt it at once, or a flood could evict it before the next check
					admitted = true
					c.setUnauthenticated(false)
				}
			})
		})
		_ = group.Wait() // the client reports closed connections
	})
}

// reviewTunnel returns errUnused when no session has used a connection for two reviews.
func reviewTunnel(ctx context.Context, c *conn, stream Stream) error {
	for wasUsed := true; loop.Sleep(ctx, tunnelReview) == nil; {
		used := stream.InUse()
		if !used && !wasUsed {
			return errUnused
		}
		c.setUnauthenticated(!used)
		wasUsed = used
	}
	return nil
}
