package mesh

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"
)

// maxRelayConns limits the relay connections of one link. A relayed link needs two: control and bulk.
const maxRelayConns = 256

var errNoRelay = errors.New("no direct link that can relay")

// relayConn is a relay connection: an additional connection of a direct link. A relay splices two of them, and the gateways at
// the far ends run TLS through both, as they would over TCP.
//
//	a ══════ kindRelayTo b ═══► relay ═════ kindRelayed ════► b
//	└────────────── TLS: control or bulk of a and b ──────────┘
//
// Each relayConn is a separate TCP connection, so the relay queues nothing and its heartbeats are not delayed. Only the dialer
// of the link dials relay connections, because it may be behind a NAT; the other side requests them with kindCallBack.
type relayConn struct {
	net.Conn // TLS with the peer of the link
	wire     *wire
	closing  sync.Once
	closed   chan struct{}
}

func newRelayConn(w *wire) *relayConn {
	return &relayConn{Conn: w.conn, wire: w, closed: make(chan struct{})}
}

// Read implements [net.Conn].
func (g *relayConn) Read(b []byte) (int, error) { return g.wire.r.Read(b) }

// CloseWrite closes the sending direction.
func (g *relayConn) CloseWrite() error {
	g.wire.closeWrite()
	return nil
}

// Close implements [net.Conn].
func (g *relayConn) Close() error {
	g.wire.close()
	g.closing.Do(func() { close(g.closed) })
	return nil
}

// relayTo is the body of kindRelayTo. It names a member, never an address, so a relay can reach only the members to which it is
// linked.
type relayTo struct {
	ID []byte `cbor:"1,keyasint"`
}

func parseRelayTo(body []byte) (GatewayID, error) {
	var to relayTo
	if err := decode(body, &to); err != nil {
		return GatewayID{}, err
	}
	if len(to.ID) != len(GatewayID{}) {
		return GatewayID{}, errFrame
	}
	return GatewayID(to.ID), nil
}

// reserveRelayConn takes a slot for a relay connection. holdRelayConn releases the slot.
func (l *link) reserveRelayConn() error {
	if !l.isDirect() || l.blocked.Load() {
		return errNoRelay
	}
	if l.relayConns.Add(1) > maxRelayConns {
		l.relayConns.Add(-1)
		return ErrBusy
	}
	return nil
}

// holdRelayConn blocks until g is closed. If the link closes first, it closes g after goodbyeTimeout, so that a goodbye frame
// can still pass.
func (l *link) holdRelayConn(g *relayConn) {
	defer l.relayConns.Add(-1)
	select {
	case <-l.done:
		defer time.AfterFunc(goodbyeTimeout, func() { g.Close() }).Stop()
		<-g.closed
	case <-g.closed:
	}
}

// dialRelayConn dials a relay connection for a link that this gateway dialed.
func (l *link) dialRelayConn(ctx context.Context, c class) (*relayConn, error) {
	if err := l.reserveRelayConn(); err != nil {
		return nil, err
	}
	w, err := l.dialExtra(ctx, c)
	if err != nil {
		l.relayConns.Add(-1)
		return nil, err
	}
	g := newRelayConn(w)
	l.mesh.spawn(func() { l.holdRelayConn(g) })
	return g, nil
}

// requestRelayConn asks the dialer of the link to dial a relay connection, and waits for that connection.
func (l *link) requestRelayConn(ctx context.Context) (*relayConn, error) {
	if err := l.put(encode(kindCallBack, nil)); err != nil {
		return nil, err
	}
	select {
	case g := <-l.calledBack:
		return g, nil
	case <-l.done:
		return nil, ErrNotLinked
	case <-time.After(handshakeTimeout):
		return nil, errors.New("peer did not open the requested relay connection")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// openRelayConn opens a relay connection, sends its first frame and clears its deadlines. l may be nil.
func (l *link) openRelayConn(ctx context.Context, first []byte) (g *relayConn, err error) {
	switch {
	case !l.isDirect():
		err = errNoRelay
	case l.dialer == l.id:
		g, err = l.requestRelayConn(ctx)
	default:
		g, err = l.dialRelayConn(ctx, classRelay)
	}
	if err != nil {
		return nil, fmt.Errorf("open relay connection: %w", err)
	}
	if err := errors.Join(g.wire.write(controlTimeout, first), g.SetDeadline(time.Time{})); err != nil {
		g.Close()
		return nil, fmt.Errorf("open relay connection: %w", err)
	}
	return g, nil
}

// onCallBack dials a relay connection at the peer's request and serves it.
func (l *link) onCallBack(ctx context.Context) {
	if l.dialer == l.id || l.relayConns.Load() >= maxRelayConns {
		return
	}
	l.mesh.spawn(func() {
		g, err := l.dialRelayConn(ctx, classCallBack)
		if err == nil {
			err = l.serveRelayConn(ctx, g)
		}
		l.mesh.log.Debug("relay connection closed", "peer", l.id, "err", err)
	})
}

// acceptRelayConn serves a relay connection that the peer dialed, and returns when the connection is closed.
func (l *link) acceptRelayConn(ctx context.Context, w *wire, c class) error {
	if err := l.reserveRelayConn(); err != nil {
		return err
	}
	g := newRelayConn(w)
	defer g.Close()
	l.mesh.spawn(func() { l.holdRelayConn(g) })
	if c == classRelay {
		return l.serveRelayConn(ctx, g)
	}
	select {
	case l.calledBack <- g:
		<-g.closed
		return nil
	case <-time.After(goodbyeTimeout):
		return errors.New("unexpected relay connection")
	}
}

// serveRelayConn handles a relay connection according to its first frame, and then closes it.
func (l *link) serveRelayConn(ctx context.Context, g *relayConn) error {
	defer g.Close()
	release := context.AfterFunc(ctx, func() { g.Close() })
	defer release()
	k, body, err := g.wire.read(helloLimit, handshakeTimeout)
	if err = errors.Join(err, g.SetDeadline(time.Time{})); err != nil {
		return fmt.Errorf("read first frame: %w", err)
	}
	switch k {
	case kindRelayTo:
		to, err := parseRelayTo(body)
		if err != nil {
			return err
		}
		onward, err := l.mesh.linkTo(to).openRelayConn(ctx, encode(kindRelayed, nil))
		if err != nil {
			return err
		}
		defer onward.Close()
		release() // a goodbye may still be in transit when the link closes
		splice(g, onward)
		return nil
	case kindRelayed:
		w, err := l.mesh.self.handshake(ctx, g, false, protoLink)
		if err != nil {
			return err
		}
		w.via = l
		return l.mesh.serveLink(ctx, w, netip.AddrPort{}, func() {}, release)
	}
	return fmt.Errorf("%w: kind %d on a relay connection", errFrame, k)
}

// splice copies bytes in both directions. When one direction ends, the other has goodbyeTimeout to finish.
func splice(a, b *relayConn) {
	pass := func(to, from *relayConn) {
		_, _ = io.Copy(to, from) // the far ends detect the close
		to.wire.closeWrite()
		end := time.Now().Add(goodbyeTimeout)
		_, _ = to.SetReadDeadline(end), from.SetWriteDeadline(end)
	}
	var wg sync.WaitGroup
	wg.Go(func() { pass(a, b) })
	pass(b, a)
	wg.Wait()
}

// dialThrough opens an authenticated connection to a member, with the peer of l as the relay.
func (l *link) dialThrough(ctx context.Context, to GatewayID) (*wire, error) {
	g, err := l.openRelayConn(ctx, encode(kindRelayTo, relayTo{to[:]}))
	if err != nil {
		return nil, err
	}
	w, err := l.mesh.self.handshake(ctx, g, true, protoLink)
	if err != nil {
		return nil, err
	}
	if IDOf(w.key) != to {
		w.close()
		return nil, errAnotherGateway
	}
	w.via = l
	return w, nil
}
