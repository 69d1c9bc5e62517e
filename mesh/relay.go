package mesh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	mrand "math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// How long direct dials are tried before a relay is used.
const (
	relayKnownAfter = 2 * probeTimeout            // for a peer that was linked directly before
	relayNewAfter   = higherIDDelay + dialTimeout // for a peer that was never linked
)

// neighbors is the body of kindNeighbors. It says to which members the sender can relay, as a change of what the
// earlier frames on the link have said. Its fields are concatenated IDs.
type neighbors struct {
	Heard   []byte `cbor:"1,keyasint,omitempty"` // the sender can now relay to these members
	Refused []byte `cbor:"2,keyasint,omitempty"` // all members that are down and have peer.hostRefused
	Lost    []byte `cbor:"3,keyasint,omitempty"` // the sender can no longer relay to these members
}

func joinIDs(ids []gateway.ID) (b []byte) {
	slices.SortFunc(ids, gateway.ID.Compare)
	for _, id := range ids {
		b = append(b, id[:]...)
	}
	return b
}

// idSet is a sorted list of IDs.
type idSet []gateway.ID

func (s idSet) has(id gateway.ID) bool {
	_, found := slices.BinarySearchFunc(s, id, gateway.ID.Compare)
	return found
}

// without returns a new set with the IDs that other lacks.
func (s idSet) without(other idSet) idSet { return slices.DeleteFunc(slices.Clone(s), other.has) }

func splitIDs(b []byte) (idSet, error) {
	if len(b)%len(gateway.ID{}) != 0 || len(b) > maxPeers*len(gateway.ID{}) {
		return nil, fmt.Errorf("%w: list of members out of bounds", errFrame)
	}
	ids := make(idSet, 0, len(b)/len(gateway.ID{}))
	for id := range slices.Chunk(b, len(gateway.ID{})) {
		ids = append(ids, gateway.ID(id))
	}
	slices.SortFunc(ids, gateway.ID.Compare)
	return ids, nil
}

// listing says which field of neighbors names a peer.
type listing uint8

const (
	unlisted listing = iota
	listedHeard
	listedRefused
)

func (p *peer) listing(now time.Time) listing {
	switch {
	case p.isAdjacent() && p.canWitness(now):
		return listedHeard
	case p.hostRefused && p.down: // until p is declared down, another member may still be linked to p
		return listedRefused
	}
	return unlisted
}

// neighborList is what this gateway announces in kindNeighbors. Its sets are replaced, never modified.
type neighborList struct {
	heard, refused idSet
	version        uint64
	grownAt        time.Time // when the list was last replaced only to add members
}

// frameAfter returns the kindNeighbors for a peer that has an earlier list.
func (n neighborList) frameAfter(earlier neighborList) []byte {
	return encode(kindNeighbors, neighbors{
		Heard:   joinIDs(n.heard.without(earlier.heard)),
		Refused: joinIDs(n.refused),
		Lost:    joinIDs(earlier.heard.without(n.heard)),
	})
}

// updateNeighbors keeps m.neighbors current. A loss is announced at once, because failure detection waits for it.
// Additions are announced at most once per HeartbeatInterval. Otherwise each of n gateways that start together would
// send n frames to n peers. The caller holds m.mu.
func (m *Mesh) updateNeighbors(now time.Time) {
	list := &m.neighbors
	kept := 0
	var grown, newlyRefused bool
	for _, p := range m.peers {
		switch is := p.listing(now); {
		case is == unlisted:
		case is == p.listed:
			kept++
		case is == listedHeard:
			grown = true
		default:
			newlyRefused = true
		}
	}
	if kept == len(list.heard)+len(list.refused) && !newlyRefused {
		if !grown || now.Sub(list.grownAt) < HeartbeatInterval+m.health.slack() {
			return
		}
		list.grownAt = now
	}
	var heard, refused []gateway.ID
	for id, p := range m.peers {
		p.listed = p.listing(now)
		switch p.listed {
		case listedHeard:
			heard = append(heard, id)
		case listedRefused:
			refused = append(refused, id)
		}
	}
	slices.SortFunc(heard, gateway.ID.Compare)
	slices.SortFunc(refused, gateway.ID.Compare)
	list.heard = heard
	list.refused = refused
	list.version++
}

// sendNeighbors sends kindNeighbors to the peers that do not have the current list. The caller holds m.mu.
func (m *Mesh) sendNeighbors(directPeers []*peer) {
	frames := map[uint64][]byte{} // by the version that a peer has
	for _, p := range directPeers {
		sent := &p.link.sentNeighbors
		if sent.version == m.neighbors.version {
			continue
		}
		if frames[sent.version] == nil {
			frames[sent.version] = m.neighbors.frameAfter(*sent)
		}
		if p.link.put(frames[sent.version]) == nil {
			*sent = m.neighbors
		}
	}
}

// onNeighbors records the members to which a peer can relay. This may be the only way to learn of such a member,
// because gossip drops members that its datagrams do not reach.
func (m *Mesh) onNeighbors(l *link, body []byte) error {
	var n neighbors
	if err := decode(body, &n); err != nil {
		return err
	}
	heard, err := splitIDs(n.Heard)
	if err != nil {
		return err
	}
	refused, err := splitIDs(n.Refused)
	if err != nil {
		return err
	}
	lost, err := splitIDs(n.Lost)
	if err != nil {
		return err
	}
	heard = slices.DeleteFunc(heard, func(id gateway.ID) bool { return id == m.self.id })
	m.mu.Lock()
	defer m.mu.Unlock()
	all := append(l.neighbors.without(lost), heard.without(l.neighbors)...)
	if len(all) > maxPeers {
		return fmt.Errorf("%w: too many neighbors", errFrame)
	}
	slices.SortFunc(all, gateway.ID.Compare)
	l.neighbors = all
	for _, id := range all {
		m.peer(id)
	}
	for id, p := range m.peers {
		if p.via == l.id { // only the relay can dial that host
			p.hostRefused = refused.has(id)
		}
	}
	loop.Wake(m.witnessed)
	return nil
}

// directPeers returns the peers that are linked without a relay, and so can act as relays. The caller holds m.mu.
func (m *Mesh) directPeers() []*peer {
	list := make([]*peer, 0, len(m.peers))
	for _, p := range m.peers {
		if p.isAdjacent() {
			list = append(list, p)
		}
	}
	return list
}

// canRelayTo reports whether p, which is linked without a relay, can currently relay to the gateway id. The caller holds
// Mesh.mu.
func (p *peer) canRelayTo(id gateway.ID, now time.Time) bool {
	return p.link.neighbors.has(id) && p.canWitness(now)
}

// hasRelay reports whether any of directPeers can currently relay to the gateway id. The caller holds Mesh.mu.
func hasRelay(id gateway.ID, directPeers []*peer, now time.Time) bool {
	return slices.ContainsFunc(directPeers, func(p *peer) bool { return p.canRelayTo(id, now) })
}

// Relays returns the members that have announced that they can relay from here to a gateway, unsorted. The caller
// owns the slice.
func (m *Mesh) Relays(to gateway.ID) (relays []gateway.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.directPeers() {
		if p.link.neighbors.has(to) {
			relays = append(relays, p.id)
		}
	}
	return relays
}

// onHostRefused records that a connection to p's listen address was refused. Either p's process is gone or a firewall
// rejected the connection; checkUnlinked decides which.
func (m *Mesh) onHostRefused(p *peer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p.link == nil {
		p.hostRefused = true
		loop.Wake(m.witnessed)
	}
}

// checkUnlinked looks for a relay to each peer that has no link. A peer is down if its host refuses connections and no
// member can relay to it.
func (m *Mesh) checkUnlinked(ctx context.Context, now time.Time) {
	var gone []gateway.ID
	m.mu.Lock()
	directPeers := m.directPeers()
	m.updateNeighbors(now)
	m.sendNeighbors(directPeers)
	for id, p := range m.peers {
		if p.link != nil || p.left || m.leaving {
			continue
		}
		if hasRelay(id, directPeers, now) {
			m.relayWhenDue(ctx, p, directPeers, now)
			continue
		}
		p.relayAt = time.Time{}
		p.relayBackoff = 0
		if p.up && p.hostRefused {
			gone = append(gone, id)
		}
		names := func(c *peer) bool { return c.link.neighbors.has(id) }
		knownOnlyFromRelays := p.key == nil && len(p.addrs) == 0 && p.gossip == gossipUnknown
		if knownOnlyFromRelays && !p.dialLocked && !p.needsVoucher() && !slices.ContainsFunc(directPeers, names) {
			delete(m.peers, id)
		}
	}
	m.mu.Unlock()
	for _, id := range gone {
		m.markGone(id, nil, Down, "connection refused")
		loop.Wake(m.witnessed) // to announce the refusal
	}
}

// relayDelay returns how long to wait between finding a relay and using it. The gateway with the lower ID dials first.
func (p *peer) relayDelay(self gateway.ID) (d time.Duration) {
	if p.key == nil {
		d = relayNewAfter
	} else if p.via == (gateway.ID{}) {
		d = relayKnownAfter
	}
	if self.Compare(p.id) > 0 {
		d += 2 * HeartbeatInterval
	}
	return d
}

// relayWhenDue dials p through a relay if an attempt is due. The first attempt uses the relay with the lowest RTT.
// Later attempts use a random relay, with backoff. At least one of directPeers must be able to relay to p. The caller
// holds m.mu.
func (m *Mesh) relayWhenDue(ctx context.Context, p *peer, directPeers []*peer, now time.Time) {
	if p.relayAt.IsZero() {
		p.relayAt = now.Add(p.relayDelay(m.self.id))
	}
	// A relayed link takes three times the handshakes, and an overloaded gateway may just be slow to link directly.
	due := p.relayAt
	if p.via == (gateway.ID{}) {
		due = due.Add(2 * m.health.slack())
	}
	if p.relayDialing || now.Before(due) {
		return
	}
	relays := slices.DeleteFunc(slices.Clone(directPeers), func(c *peer) bool { return !c.canRelayTo(p.id, now) })
	via := slices.MinFunc(relays, func(a, b *peer) int { return cmp.Compare(a.rtt, b.rtt) }).link
	if p.relayBackoff > 0 {
		via = relays[mrand.N(len(relays))].link
	}
	p.relayBackoff = loop.Backoff{Min: HeartbeatInterval, Max: dialBackoff.Max}.Next(p.relayBackoff)
	p.relayDialing = true
	p.relayAt = now.Add(p.relayBackoff)
	m.spawn(func() {
		w, err := via.dialThrough(ctx, p.id)
		if err == nil {
			_, err = m.openLink(ctx, w, netip.AddrPort{})
		}
		if err != nil {
			m.log.Debug("no link through relay", "peer", p.id, "relay", via.id, "err", err)
		}
		m.mu.Lock()
		p.relayDialing = false
		m.mu.Unlock()
	})
}

// isDirect reports whether l, which may be nil, is a link between the two mesh ports.
func (l *link) isDirect() bool { return l != nil && l.control.route() == routeDirect }

// isAdjacent reports whether l, which may be nil, is a link without a relay. Only such a link can relay.
func (l *link) isAdjacent() bool { return l != nil && l.control.via == nil }

// isAdjacent reports whether p has a link without a relay.
func (p *peer) isAdjacent() bool { return p.link != nil && p.via == (gateway.ID{}) }

// relayID returns the relay of l; zero if l has none.
func (l *link) relayID() gateway.ID {
	if l.isAdjacent() {
		return gateway.ID{}
	}
	return l.control.via.id
}

// logRoute logs that a new link takes a different route than the previous link.
func (l *link) logRoute() {
	if l.isDirect() {
		l.mesh.log.Info("gateway connected directly again", "gateway", l.hello.Name, "id", l.id)
		return
	}
	if l.control.inTrunk {
		l.mesh.log.Warn("no direct connection to gateway; using the trunk",
			"gateway", l.hello.Name, "id", l.id, "addr", l.hello.Addr)
		return
	}
	l.mesh.log.Warn("no direct connection to gateway; using a relay",
		"gateway", l.hello.Name, "id", l.id, "addr", l.hello.Addr, "relay", l.control.via.hello.Name)
}

// maxRelayConns limits the relay connections of one link. A relayed link needs two: control and bulk.
const maxRelayConns = 256

var errNoRelay = errors.New("no direct link that can relay")

// relayConn is a relay connection: an additional connection of a link without a relay. A relay splices two of these
// together. The gateways at the far ends run TLS over the spliced pair as if it were a TCP connection.
//
//	a ══════ kindRelayTo b ═══► relay ═════ kindRelayed ════► b
//	└────────────── TLS: control or bulk of a and b ──────────┘
//
// Each relayConn is a separate TCP connection, so the relay queues nothing and its heartbeats are not delayed. The
// gateway that dialed the link may be behind a NAT and unable to accept connections, so it dials all relay connections
// too. The other gateway requests them with kindCallBack.
type relayConn struct {
	net.Conn // TLS with the peer of the link
	wire     *wire
	closing  sync.Once
	closed   chan struct{}
}

func newRelayConn(w *wire) *relayConn {
	return &relayConn{Conn: w.conn, wire: w, closed: make(chan struct{})}
}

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

// relayTo is the body of kindRelayTo. It names a member, never an address, so a relay can reach only the members to
// which it is linked.
type relayTo struct {
	ID []byte `cbor:"1,keyasint"`
}

func parseRelayTo(body []byte) (gateway.ID, error) {
	var to relayTo
	if err := decode(body, &to); err != nil {
		return gateway.ID{}, err
	}
	if len(to.ID) != len(gateway.ID{}) {
		return gateway.ID{}, errFrame
	}
	return gateway.ID(to.ID), nil
}

// reserveRelayConn takes a slot for a relay connection. holdRelayConn releases the slot.
func (l *link) reserveRelayConn() error {
	if !l.isAdjacent() || l.blocked.Load() {
		return errNoRelay
	}
	if l.relayConns.Add(1) > maxRelayConns {
		l.relayConns.Add(-1)
		return ErrBusy
	}
	return nil
}

// holdRelayConn blocks until g is closed. If the link closes first, holdRelayConn closes g after goodbyeTimeout, so
// that a goodbye frame can still pass.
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
	case !l.isAdjacent():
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
		release() // keep g open after the link closes, so that a goodbye frame can still pass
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
		_ = to.SetReadDeadline(end)
		_ = from.SetWriteDeadline(end)
	}
	var wg sync.WaitGroup
	wg.Go(func() { pass(a, b) })
	pass(b, a)
	wg.Wait()
}

// dialThrough opens an authenticated connection to a member, with the peer of l as the relay.
func (l *link) dialThrough(ctx context.Context, to gateway.ID) (*wire, error) {
	g, err := l.openRelayConn(ctx, encode(kindRelayTo, relayTo{to[:]}))
	if err != nil {
		return nil, err
	}
	w, err := l.mesh.self.handshake(ctx, g, true, protoLink)
	if err != nil {
		return nil, err
	}
	if gateway.IDOf(w.key) != to {
		w.close()
		return nil, errAnotherGateway
	}
	w.via = l
	return w, nil
}
