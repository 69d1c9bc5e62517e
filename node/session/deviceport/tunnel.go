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

// tunnelReview is how often a WebSocket is checked for a session. It is closed when it has none twice in a row.
const tunnelReview = 5 * time.Second

var errUnused = errors.New("no session uses the connection")

// Stream is the WireGuard engine's end of a WebSocket.
type Stream interface {
	// Receive takes the device's datagrams.
	Receive(datagrams [][]byte)
	// InUse reports whether an authenticated session uses the connection.
	InUse() bool
	Close()
}

// TunnelHandler serves WireGuard over WebSocket, on a Port. It calls open for each connection, with a function that queues
// datagrams for the device without blocking. A connection counts as a stranger's while no session uses it.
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
				if stream.Receive(datagrams); !admitted && stream.InUse() { // a flood must not evict it before the next review
					admitted = true
					c.setStranger(false)
				}
			})
		})
		_ = group.Wait() // the client reports a connection that has ended
	})
}

// reviewTunnel returns errUnused when no session has used a connection for two reviews.
func reviewTunnel(ctx context.Context, c *conn, stream Stream) error {
	for wasUsed := true; loop.Sleep(ctx, tunnelReview) == nil; {
		used := stream.InUse()
		if !used && !wasUsed {
			return errUnused
		}
		c.setStranger(!used)
		wasUsed = used
	}
	return nil
}
