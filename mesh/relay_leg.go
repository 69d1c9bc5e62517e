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

// maxLegs bounds the legs of one link. A relayed link takes two: control and bulk.
const maxLegs = 256

var errNoRelay = errors.New("no direct link that can relay")

// leg is a further connection of a direct link. A relay joins two of them, and the gateways at the
// far ends run TLS through both, as they would through TCP.
//
//	a ══ leg: kindRelayTo b ══► relay ══ leg: kindRelayed ══► b
//	└────────────── TLS: control or bulk of a and b ──────────┘
//
// Each has a TCP connection of its own, so the relay queues nothing and its heartbeats wait for
// nobody. Only the dialer of the link dials legs, because it may be behind a NAT; the other side
// asks it to with kindCallBack.
type leg struct {
	net.Conn // TLS with the peer of the link
	wire     *wire
	closing  sync.Once
	closed   chan struct{}
}

func newLeg(w *wire) *leg { return &leg{Conn: w.conn, wire: w, closed: make(chan struct{})} }

// Read implements [net.Conn].
func (g *leg) Read(b []byte) (int, error) { return g.wire.r.Read(b) }

// CloseWrite closes the sending direction.
func (g *leg) CloseWrite() error {
	g.wire.closeWrite()
	return nil
}

// Close implements [net.Conn].
func (g *leg) Close() error {
	g.wire.close()
	g.closing.Do(func() { close(g.closed) })
	return nil
}

// relayTo is the body of kindRelayTo. It names a member, never an address: a relay reaches nothing
// but those to which it is linked.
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

// reserveLeg takes a place for a leg, which holdLeg gives back.
func (l *link) reserveLeg() error {
	if !l.isDirect() || l.blocked.Load() {
		return errNoRelay
	}
	if l.legs.Add(1) > maxLegs {
		l.legs.Add(-1)
		return ErrBusy
	}
	return nil
}

// holdLeg returns when g is closed. It closes g after the link has ended, and a goodbye had time to
// pass.
func (l *link) holdLeg(g *leg) {
	defer l.legs.Add(-1)
	select {
	case <-l.done:
		defer time.AfterFunc(goodbyeTimeout, func() { g.Close() }).Stop()
		<-g.closed
	case <-g.closed:
	}
}

// dialLeg dials a leg of a link that this gateway dialed.
func (l *link) dialLeg(ctx context.Context, c class) (*leg, error) {
	if err := l.reserveLeg(); err != nil {
		return nil, err
	}
	w, err := l.dialFurther(ctx, c)
	if err != nil {
		l.legs.Add(-1)
		return nil, err
	}
	g := newLeg(w)
	l.mesh.spawn(func() { l.holdLeg(g) })
	return g, nil
}

// askForLeg has the dialer of the link dial a leg.
func (l *link) askForLeg(ctx context.Context) (*leg, error) {
	if err := l.put(encode(kindCallBack, nil)); err != nil {
		return nil, err
	}
	select {
	case g := <-l.calledBack:
		return g, nil
	case <-l.done:
		return nil, ErrNotLinked
	case <-time.After(handshakeTimeout):
		return nil, errors.New("peer did not call back")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// openLeg returns a new leg without deadlines on which the frame first was sent. l may be nil.
func (l *link) openLeg(ctx context.Context, first []byte) (g *leg, err error) {
	switch {
	case !l.isDirect():
		err = errNoRelay
	case l.dialer == l.id:
		g, err = l.askForLeg(ctx)
	default:
		g, err = l.dialLeg(ctx, classLeg)
	}
	if err != nil {
		return nil, fmt.Errorf("open leg: %w", err)
	}
	if err := errors.Join(g.wire.write(controlTimeout, first), g.SetDeadline(time.Time{})); err != nil {
		g.Close()
		return nil, fmt.Errorf("open leg: %w", err)
	}
	return g, nil
}

// onCallBack dials a leg for the peer and serves it.
func (l *link) onCallBack(ctx context.Context) {
	if l.dialer == l.id || l.legs.Load() >= maxLegs {
		return
	}
	l.mesh.spawn(func() {
		g, err := l.dialLeg(ctx, classCallBack)
		if err == nil {
			err = l.serveLeg(ctx, g)
		}
		l.mesh.log.Debug("leg ended", "peer", l.id, "err", err)
	})
}

// acceptLeg takes a leg that the peer dialed, and returns when it is closed.
func (l *link) acceptLeg(ctx context.Context, w *wire, c class) error {
	if err := l.reserveLeg(); err != nil {
		return err
	}
	g := newLeg(w)
	defer g.Close()
	l.mesh.spawn(func() { l.holdLeg(g) })
	if c == classLeg {
		return l.serveLeg(ctx, g)
	}
	select {
	case l.calledBack <- g:
		<-g.closed
		return nil
	case <-time.After(goodbyeTimeout):
		return errors.New("nobody waits for this leg")
	}
}

// serveLeg does what the first frame of a leg asks for, and closes it.
func (l *link) serveLeg(ctx context.Context, g *leg) error {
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
		onward, err := l.mesh.linkTo(to).openLeg(ctx, encode(kindRelayed, nil))
		if err != nil {
			return err
		}
		defer onward.Close()
		release() // a goodbye may still be under way when the link ends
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
	return fmt.Errorf("%w: kind %d on a leg", errFrame, k)
}

// splice copies bytes both ways until one way has ended, and the other had a moment to finish.
func splice(a, b *leg) {
	pass := func(to, from *leg) {
		_, _ = io.Copy(to, from) // the far ends notice that it ended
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
	g, err := l.openLeg(ctx, encode(kindRelayTo, relayTo{to[:]}))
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
