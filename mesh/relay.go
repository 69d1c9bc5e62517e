package mesh

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	mrand "math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/node/loop"
)

// How long direct dials are tried before a relay is used.
const (
	relayKnownAfter = 2 * probeTimeout            // a peer that was linked directly
	relayNewAfter   = higherIDDelay + dialTimeout // a peer that was never linked
)

// neighbors is the body of kindNeighbors, which is sent whenever its content changes. Its fields are concatenated IDs.
type neighbors struct {
	Heard   []byte `cbor:"1,keyasint,omitempty"` // the sender can relay to these
	Refused []byte `cbor:"2,keyasint,omitempty"` // see peer.hostRefused
}

func joinIDs(ids []GatewayID) (b []byte) {
	slices.SortFunc(ids, GatewayID.Compare)
	for _, id := range ids {
		b = append(b, id[:]...)
	}
	return b
}

func splitIDs(b []byte) (map[GatewayID]bool, error) {
	if len(b)%len(GatewayID{}) != 0 || len(b) > maxPeers*len(GatewayID{}) {
		return nil, fmt.Errorf("%w: list of members out of bounds", errFrame)
	}
	ids := map[GatewayID]bool{}
	for id := range slices.Chunk(b, len(GatewayID{})) {
		ids[GatewayID(id)] = true
	}
	return ids, nil
}

// sendNeighbors sends kindNeighbors to the peers that do not have the current list. The caller holds m.mu.
func (m *Mesh) sendNeighbors(now time.Time) {
	var heard, refused []GatewayID
	for id, p := range m.peers {
		if p.link.isDirect() && p.canWitness(now) {
			heard = append(heard, id)
		} else if p.hostRefused {
			refused = append(refused, id)
		}
	}
	frame := encode(kindNeighbors, neighbors{joinIDs(heard), joinIDs(refused)})
	for _, p := range m.peers {
		if l := p.link; l.isDirect() && !bytes.Equal(l.sentNeighbors, frame) && l.put(frame) == nil {
			l.sentNeighbors = frame
		}
	}
}

// onNeighbors records the members to which a peer can relay. Gossip may not list all of them, because it drops members that its
// datagrams do not reach.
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
	delete(heard, m.self.id)
	m.mu.Lock()
	defer m.mu.Unlock()
	l.neighbors = heard
	for id := range heard {
		m.peer(id)
	}
	for id := range refused {
		if p := m.peers[id]; p != nil && p.up && p.via == l.id { // we cannot dial that host directly
			p.hostRefused = true
		}
	}
	loop.Wake(m.witnessed)
	return nil
}

// directPeers returns the directly linked peers, which can act as relays. The caller holds m.mu.
func (m *Mesh) directPeers() (list []*peer) {
	for _, p := range m.peers {
		if p.link.isDirect() {
			list = append(list, p)
		}
	}
	return list
}

// relaysTo returns those of directPeers that can relay to id now. The caller holds Mesh.mu.
func relaysTo(id GatewayID, directPeers []*peer, now time.Time) []*peer {
	return slices.DeleteFunc(slices.Clone(directPeers), func(p *peer) bool { return !p.canWitness(now) || !p.link.neighbors[id] })
}

// onHostRefused records that a connection to p's listen address was refused. Either p's process is gone or a firewall rejected
// the connection; checkUnlinked decides which.
func (m *Mesh) onHostRefused(p *peer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p.link == nil {
		p.hostRefused = true
		loop.Wake(m.witnessed)
	}
}

// checkUnlinked looks for a relay to each peer that has no link. A peer is down if its host refuses connections and no member
// can relay to it.
func (m *Mesh) checkUnlinked(ctx context.Context, now time.Time) {
	var gone []GatewayID
	m.mu.Lock()
	m.sendNeighbors(now)
	directPeers := m.directPeers()
	for id, p := range m.peers {
		if p.link != nil || p.left || m.leaving {
			continue
		}
		if relays := relaysTo(id, directPeers, now); len(relays) > 0 {
			m.relayWhenDue(ctx, p, relays, now)
			continue
		}
		p.relayAt, p.relayBackoff = time.Time{}, 0
		if p.up && p.hostRefused {
			gone = append(gone, id)
		}
		named := slices.ContainsFunc(directPeers, func(c *peer) bool { return c.link.neighbors[id] })
		if !named && p.key == nil && len(p.addrs) == 0 && p.gossip == gossipUnknown && !p.dialLocked {
			delete(m.peers, id) // only a relay knew of it
		}
	}
	m.mu.Unlock()
	for _, id := range gone {
		m.markGone(id, nil, Down, "connection refused")
	}
}

// relayDelay returns how long to wait between finding a relay and using it. The gateway with the lower ID dials first.
func (p *peer) relayDelay(self GatewayID) (d time.Duration) {
	if p.key == nil {
		d = relayNewAfter
	} else if p.via == (GatewayID{}) {
		d = relayKnownAfter
	}
	if self.Compare(p.id) > 0 {
		d += 2 * heartbeatInterval
	}
	return d
}

// relayWhenDue dials p through the relay with the lowest RTT, and after a failure through a random relay, with backoff. The
// caller holds m.mu.
func (m *Mesh) relayWhenDue(ctx context.Context, p *peer, relays []*peer, now time.Time) {
	if p.relayAt.IsZero() {
		p.relayAt = now.Add(p.relayDelay(m.self.id))
	}
	if p.relayDialing || now.Before(p.relayAt) {
		return
	}
	via := slices.MinFunc(relays, func(a, b *peer) int { return cmp.Compare(a.rtt, b.rtt) }).link
	if p.relayBackoff > 0 {
		via = relays[mrand.N(len(relays))].link
	}
	p.relayBackoff = min(max(2*p.relayBackoff, heartbeatInterval), retryMax)
	p.relayDialing, p.relayAt = true, now.Add(p.relayBackoff)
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

// isDirect reports whether l, which may be nil, is a link without a relay.
func (l *link) isDirect() bool { return l != nil && l.control.via == nil }

// relayID returns the relay of l; zero if l is direct.
func (l *link) relayID() GatewayID {
	if l.isDirect() {
		return GatewayID{}
	}
	return l.control.via.id
}

// logRoute logs that a new link takes a different route than the previous link.
func (l *link) logRoute() {
	if l.isDirect() {
		l.mesh.log.Info("gateway connected directly again", "gateway", l.hello.Name, "id", l.id)
		return
	}
	l.mesh.log.Warn("no direct connection to gateway; using a relay",
		"gateway", l.hello.Name, "id", l.id, "addr", l.hello.Addr, "relay", l.control.via.hello.Name)
}
