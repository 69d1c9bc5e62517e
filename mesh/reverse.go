package mesh

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
)

// A gateway that needs a copy of the state may be unable to dial any member. The members then open reverse connections,
// on which the usual join runs, although the member has dialed:
//
//	member                                    waiting gateway
//	TLS: both node keys are proven ─────────► closes unless it expects that key
//	open ───────────────────────────────────► holds the connection in a ReversePool
//	     ◄─────────────────────────────────── a join with CredentialMember; or done, after reverseHoldTime
//	dials the next reverse connection
//
// A gateway without a mesh accepts only protoReverse, which each dial of a link offers too. A gateway with a mesh asks
// over its links. The member stops dialing when the waiting gateway closes a connection without a frame.

// kindDialReverse is a message that asks the dialer of a link for reverse connections.
const kindDialReverse = "mesh/reverse"

// reverseHoldTime limits how long an unused connection counts as a sign of life. It is less than joinFrameTimeout, for
// which the member waits.
const reverseHoldTime = 20 * time.Second

// maxOffers limits the reverse connections that a member keeps open to one gateway. Each dial of a link may add a
// connection, and only the other gateway ends the earlier connections. The limit leaves room for a connection in use,
// its successor, and connections that a restart of that gateway's host has left behind.
const maxOffers = 4

var errAwaitsCopy = errors.New("the gateway waits for a copy of the state")

// ReversePool holds the newest unused reverse connection of each expected member. Its methods may be called
// concurrently.
type ReversePool struct {
	self identity

	mu       sync.Mutex // guards the fields below
	expected []gateway.ID
	conns    map[gateway.ID]*reverseConn
	arrived  chan struct{} // closed and replaced when a connection is added
}

// reverseConn is a connection in a ReversePool. The goroutine that removes it from the pool closes released.
type reverseConn struct {
	w        *wire
	from     netip.AddrPort
	released chan struct{}
}

func newReversePool(self identity, expected []gateway.ID) *ReversePool {
	return &ReversePool{
		self:     self,
		expected: slices.Clone(expected),
		conns:    map[gateway.ID]*reverseConn{},
		arrived:  make(chan struct{}),
	}
}

// Wait waits until the pool has a connection of a member, and returns the connection's remote address. It fails only
// with the error of ctx.
func (p *ReversePool) Wait(ctx context.Context, member gateway.ID) (netip.AddrPort, error) {
	c, err := p.next(ctx, member)
	if err != nil {
		return netip.AddrPort{}, err
	}
	return c.from, nil
}

// Join is like the function [Join], but waits for a connection of a member instead of dialing. It ignores cfg.Key and
// cfg.Network. The member refuses any credential but a CredentialMember.
func (p *ReversePool) Join(ctx context.Context, cfg JoinConfig, member gateway.ID) ([]byte, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	c, err := p.take(ctx, member)
	if err != nil {
		return nil, err
	}
	defer close(c.released)
	release := context.AfterFunc(ctx, c.w.close)
	defer release()
	data, err := cfg.join(c.w, p.self)
	if err != nil && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if err != nil {
		return nil, fmt.Errorf("join on the connection from %s: %w", c.from.Addr(), err)
	}
	return data, nil
}

// next waits for a connection of a member, and leaves the connection in the pool.
func (p *ReversePool) next(ctx context.Context, member gateway.ID) (*reverseConn, error) {
	for {
		p.mu.Lock()
		c := p.conns[member]
		arrived := p.arrived
		p.mu.Unlock()
		if c != nil {
			return c, nil
		}
		select {
		case <-arrived:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// take waits for a connection of a member, and removes the connection from the pool.
func (p *ReversePool) take(ctx context.Context, member gateway.ID) (*reverseConn, error) {
	for {
		c, err := p.next(ctx, member)
		if err != nil || p.remove(c) {
			return c, err
		}
	}
}

// remove reports whether c was in the pool.
func (p *ReversePool) remove(c *reverseConn) bool {
	id := gateway.IDOf(c.w.key)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.conns[id] != c {
		return false
	}
	delete(p.conns, id)
	return true
}

// add puts c into the pool, and releases the previous connection of the same member.
func (p *ReversePool) add(c *reverseConn) {
	id := gateway.IDOf(c.w.key)
	p.mu.Lock()
	defer p.mu.Unlock()
	if old := p.conns[id]; old != nil {
		close(old.released)
	}
	p.conns[id] = c
	close(p.arrived)
	p.arrived = make(chan struct{})
}

func (p *ReversePool) expects(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Contains(p.expected, id)
}

// hold keeps an accepted connection in the pool until the connection has been used or replaced, or has expired. The
// caller closes the connection.
func (p *ReversePool) hold(ctx context.Context, s *unauthenticatedConn, w *wire) error {
	if !p.expects(gateway.IDOf(w.key)) {
		return errAnotherGateway
	}
	if _, err := w.readFirst(kindOpen); err != nil {
		return err
	}
	s.authenticated()
	c := &reverseConn{w: w, from: s.from, released: make(chan struct{})}
	p.add(c)
	select {
	case <-c.released:
		return nil
	case <-time.After(reverseHoldTime):
	case <-ctx.Done():
	}
	if !p.remove(c) {
		<-c.released
		return nil
	}
	return w.write(handshakeTimeout, encode(kindDone, nil))
}

// ReverseConfig configures ListenReverse.
type ReverseConfig struct {
	Key     ed25519.PrivateKey // this gateway's private key
	Members []gateway.ID       // the gateways whose connections are kept; nothing is sent to any other gateway
	Listen  string             // [host]:port; "" means DefaultListen
	Network Network            // nil means System
	Log     *slog.Logger       // nil means slog.Default
}

// ReverseListener is the mesh port of a gateway that has no mesh. It accepts only reverse connections, within the same
// limits for unauthenticated connections as a Mesh.
type ReverseListener struct {
	pool *ReversePool
	port *port
}

// ListenReverse opens the port and starts nothing. If the port cannot be opened, the error is a *PortError.
func ListenReverse(cfg ReverseConfig) (*ReverseListener, error) {
	c, err := Config{Listen: cfg.Listen, Network: cfg.Network, Log: cfg.Log}.withDefaults()
	if err != nil {
		return nil, err
	}
	self, err := newIdentity(cfg.Key)
	if err != nil {
		return nil, err
	}
	p, err := openPort(c.Network, c.Listen, c.Log)
	if err != nil {
		return nil, err
	}
	return &ReverseListener{pool: newReversePool(self, cfg.Members), port: p}, nil
}

// Pool returns the pool that Run fills.
func (l *ReverseListener) Pool() *ReversePool { return l.pool }

// Run accepts connections until ctx ends, and then closes the port and all connections. It returns nil if ctx has ended.
func (l *ReverseListener) Run(ctx context.Context) error {
	g, inner := errgroup.WithContext(ctx)
	spawn := func(f func()) { g.Go(func() error { f(); return nil }) }
	g.Go(func() error { return l.port.accept(inner, spawn, func(s *unauthenticatedConn) { l.serve(inner, s) }) })
	g.Go(func() error {
		<-inner.Done()
		return l.port.close()
	})
	if err := g.Wait(); ctx.Err() == nil {
		return err
	}
	return nil
}

func (l *ReverseListener) serve(ctx context.Context, s *unauthenticatedConn) {
	defer s.Close()
	release := context.AfterFunc(ctx, func() { s.Close() })
	defer release()
	if first, err := s.peek(); err != nil || first != tlsHandshake || !l.port.limiter.waitForHandshake(ctx, s) {
		return
	}
	s.limit(helloBytes)
	w, err := l.pool.self.handshake(ctx, s, false, protoReverse)
	if err == nil {
		err = l.pool.hold(ctx, s, w)
	}
	if err != nil && ctx.Err() == nil {
		l.port.log.Debug("connection ended", "from", s.from, "err", err)
	}
}

// ExpectReverse sets the members whose reverse connections the mesh accepts, and returns the pool of these connections.
// It asks each of the members that has dialed its link for such connections. Without members, the mesh accepts no
// further reverse connection, as at its start. ExpectReverse does not block, and does not keep members.
func (m *Mesh) ExpectReverse(members []gateway.ID) *ReversePool {
	m.reverse.mu.Lock()
	m.reverse.expected = slices.Clone(members)
	m.reverse.mu.Unlock()
	for _, id := range members {
		_ = m.Send(id, kindDialReverse, nil) // the caller sees whose connection is missing
	}
	return m.reverse
}

// onDialReverse handles kindDialReverse. It dials no other address than that of the link.
func (m *Mesh) onDialReverse(ctx context.Context, from gateway.ID, _ []byte) ([]byte, error) {
	l := m.linkTo(from)
	if l.isDirect() && l.dialer == m.self.id {
		m.startOffer(from, func() { m.keepReverse(ctx, l.addr) })
	}
	return nil, nil
}

// startOffer runs offer, which serves reverse connections to a gateway, in a goroutine. It returns false instead if
// that gateway has maxOffers already.
func (m *Mesh) startOffer(to gateway.ID, offer func()) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.offers[to] == maxOffers {
		return false
	}
	m.offers[to]++
	m.spawn(func() {
		offer()
		m.mu.Lock()
		defer m.mu.Unlock()
		m.offers[to]--
		if m.offers[to] == 0 {
			delete(m.offers, to)
		}
	})
	return true
}

func (m *Mesh) dialReverse(ctx context.Context, a netip.AddrPort) (*wire, error) {
	dialing, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	raw, err := m.port.network.Dial(dialing, a)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}
	return m.self.handshake(ctx, raw, true, protoReverse)
}

// keepReverse dials and serves one reverse connection after the other, for as long as the gateway at the address wants
// them.
func (m *Mesh) keepReverse(ctx context.Context, a netip.AddrPort) {
	for {
		w, err := m.dialReverse(ctx, a)
		if err == nil {
			err = m.serveReverse(ctx, w, a)
		}
		if err != nil {
			m.log.Debug("no further reverse connection", "addr", a, "err", err)
			return
		}
	}
}

// offerCopy serves the connection w, which was dialed for a link but has reached a ReverseListener, and goes on with
// further reverse connections. It does not block, and returns the result of the dial.
func (m *Mesh) offerCopy(ctx context.Context, w *wire, a netip.AddrPort) (gateway.ID, error) {
	id := gateway.IDOf(w.key)
	started := m.startOffer(id, func() {
		if m.serveReverse(ctx, w, a) == nil {
			m.keepReverse(ctx, a)
		}
	})
	if !started {
		w.close()
	}
	return id, errAwaitsCopy
}

// serveReverse answers one join on a connection that this gateway has dialed, and closes the connection. It returns nil
// if the other gateway wants another connection.
func (m *Mesh) serveReverse(ctx context.Context, w *wire, a netip.AddrPort) error {
	defer w.close()
	release := context.AfterFunc(ctx, w.close)
	defer release()
	if m.cfg.Admit != nil {
		if err := m.cfg.Admit(w.key, nil); err != nil {
			return err
		}
	}
	if err := w.write(handshakeTimeout, encode(kindOpen, nil)); err != nil {
		return fmt.Errorf("send open: %w", err)
	}
	k, body, err := w.read(helloLimit, joinFrameTimeout)
	if err != nil || k == kindDone {
		return err
	}
	if k != kindProof {
		return fmt.Errorf("%w: kind %d instead of a proof", errFrame, k)
	}
	theirs, err := parseJoinHello(body)
	if err != nil {
		return err
	}
	if theirs.Kind != CredentialMember {
		w.refuse(refusedNobody, "")
		return fmt.Errorf("%w: a newcomer's credential on a reverse connection", errFrame)
	}
	if err := m.answerJoin(ctx, w, theirs, a, func() {}); err != nil { // also if only the result of Accept was wanted
		m.log.Debug("join ended", "addr", a, "peer", gateway.IDOf(w.key), "err", err)
	}
	return nil
}
