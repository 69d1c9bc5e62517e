package mesh

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// Trunks is a second way to the other members, which does not use the mesh port. Only members can use it, and it tells
// them apart. The mesh authenticates its connections all the same.
//
//	silent for trunkAfter ─► Renew ─┬─ no answer ─► nothing changes: Down comes on time
//	                                └─ answer ────► not Down yet ─► still silent ─► Dial ─► TLS, hellos: a link
//
// The mesh port is dialed meanwhile and afterwards, and a direct link replaces the link through the trunk.
type Trunks interface {
	// Renew looks for a path to a member. It returns nil once the member has proven that it runs, and that the path
	// works in both directions. It fails when ctx ends. Calls for the same member do not overlap.
	Renew(ctx context.Context, to gateway.ID) error
	// Dial opens a connection on that path, or fails when ctx ends.
	Dial(ctx context.Context, to gateway.ID) (net.Conn, error)
	// Accept returns the next connection, and the member that has dialed it. It fails when ctx ends.
	Accept(ctx context.Context) (net.Conn, gateway.ID, error)
}

const (
	// trunkAfter is the silence after which a member's trunk is tried. It leaves a round trip before suspectAfter.
	trunkAfter = lateAfter + maxLateness
	// directHeadStart is how long a member without a link may take to link directly, once its trunk has answered.
	directHeadStart = 3 * redialSpread
)

var errNotNeeded = errors.New("the member was heard meanwhile")

// trunkDial is the state of the attempts to link to one member through its trunk. Mesh.mu guards it.
type trunkDial struct {
	since   time.Time // when SetTrunks first named the member
	next    time.Time // no attempt begins before this time
	running bool
}

// SetTrunks names the members that Config.Trunks can reach. The mesh tries the trunk of each that is silent or has no
// link, even if this process has never met the member. SetTrunks does not block.
func (m *Mesh) SetTrunks(members []gateway.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.DeleteFunc(m.trunks, func(id gateway.ID, _ *trunkDial) bool { return !slices.Contains(members, id) })
	for _, id := range members {
		if m.trunks[id] == nil && m.cfg.Trunks != nil {
			m.trunks[id] = &trunkDial{since: time.Now()}
		}
	}
}

// checkTrunks begins the attempts that are due, and returns when to run it again. Attempts for members that are up have
// no limit, because each may keep a member from being declared down.
func (m *Mesh) checkTrunks(ctx context.Context, now time.Time) time.Duration {
	wait := HeartbeatInterval
	m.mu.Lock()
	defer m.mu.Unlock()
	free := m.health.concurrency()
	for _, d := range m.trunks {
		if d.running {
			free--
		}
	}
	for id, d := range m.trunks {
		silence, wanted := m.trunkSilence(id, d, now)
		if !wanted || d.running {
			continue
		}
		if left := max(trunkAfter-silence, d.next.Sub(now)); left > 0 {
			wait = min(wait, left)
			continue
		}
		if p := m.peers[id]; free > 0 || (p != nil && p.up) {
			free--
			d.running = true
			m.spawn(func() { m.tryTrunk(ctx, id, d, silence) })
		}
	}
	return wait
}

// trunkSilence returns for how long a member has been silent, less the slack, and whether its trunk may be tried at
// all. The caller holds m.mu.
func (m *Mesh) trunkSilence(id gateway.ID, d *trunkDial, now time.Time) (silence time.Duration, wanted bool) {
	p := m.peers[id]
	_, blocked := m.blocked[id]
	switch {
	case blocked, m.leaving, m.isCopy.Load():
		return 0, false
	case p != nil && (p.left || now.Sub(p.refusedAt) < 2*dialBackoff.Max): // a refusal came from its mesh port
		return 0, false
	case p == nil || p.key == nil:
		return now.Sub(d.since) - 2*m.health.slack(), true
	case !p.up:
		return now.Sub(p.lastHeard) - 2*m.health.slack(), true
	// Otherwise a member that accepts links but sends no heartbeats would get new links for ever, and never be down.
	case p.link != nil && !p.link.heard:
		return 0, false
	}
	return now.Sub(p.lastHeard) - m.slackFor(p), !p.unwatched
}

// tryTrunk makes one attempt, and schedules the next attempt.
func (m *Mesh) tryTrunk(ctx context.Context, id gateway.ID, d *trunkDial, silence time.Duration) {
	var rtt time.Duration
	m.mu.Lock()
	if p := m.peers[id]; p != nil {
		rtt = p.rtt
	}
	checks := m.rechecks
	m.mu.Unlock()
	timeout, pause := redialSchedule(silence, rtt)
	err := m.linkThroughTrunk(ctx, id, d, timeout+m.health.slack()/4)
	if err != nil {
		m.log.Debug("no link through the trunk", "peer", id, "err", err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, refused := errors.AsType[*RefusedError](err); refused && checks == m.rechecks {
		pause = dialBackoff.Max
	}
	d.running = false
	d.next = time.Now().Add(pause + m.health.slack())
}

// linkThroughTrunk links to a member through its trunk, unless the member is heard meanwhile. The timeout applies to
// each of Trunks.Renew and Trunks.Dial.
func (m *Mesh) linkThroughTrunk(ctx context.Context, id gateway.ID, d *trunkDial, timeout time.Duration) error {
	began := time.Now()
	renewing, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := m.cfg.Trunks.Renew(renewing, id); err != nil {
		return fmt.Errorf("renew: %w", err)
	}
	if err := loop.Sleep(ctx, m.onTrunkRenewed(id, time.Since(began))); err != nil {
		return err
	}
	if !m.needsTrunk(id, d) {
		return errNotNeeded
	}
	raw, err := m.connectTrunk(ctx, id, timeout)
	if err != nil {
		return err
	}
	w, err := m.secureTrunk(ctx, raw, id, true)
	if err != nil {
		return err
	}
	_, err = m.openLink(ctx, w, netip.AddrPort{})
	return err
}

// onTrunkRenewed handles an answer that took the given time, and returns how long to wait before dialing. A member that
// is up has until it would be suspected, so that a late heartbeat costs no new link. The lower ID dials first.
func (m *Mesh) onTrunkRenewed(id gateway.ID, took time.Duration) (wait time.Duration) {
	if m.self.id.Compare(id) > 0 {
		wait = HeartbeatInterval
	}
	now := time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peers[id]
	if p != nil && p.up {
		m.postponeDown(p, now)
		return wait + max(0, suspectAfter(p.rtt)+m.slackFor(p)-now.Sub(p.lastHeard))
	}
	if p != nil {
		m.redialSoon(p, now)
	}
	return wait + directHeadStart + 3*took + m.health.slack() // a direct link takes three round trips
}

// postponeDown counts an answer through the trunk as a sign of life, but only early in a silence: a member that
// answers and never links must be declared down. The caller holds m.mu.
func (m *Mesh) postponeDown(p *peer, now time.Time) {
	if now.Sub(p.lastHeard) < 2*suspectAfter(p.rtt)+m.slackFor(p) {
		p.trunkAnswered = now
	}
}

// needsTrunk reports whether a member is still silent, and no other link to it is being established.
func (m *Mesh) needsTrunk(id gateway.ID, d *trunkDial) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	silence, wanted := m.trunkSilence(id, d, time.Now())
	p := m.peers[id]
	if p != nil && p.dialLocked {
		return false
	}
	if p != nil && p.link != nil {
		return wanted && silence >= suspectAfter(p.rtt)
	}
	return wanted
}

// connectTrunk opens a connection to a member through its trunk.
func (m *Mesh) connectTrunk(ctx context.Context, id gateway.ID, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	raw, err := m.cfg.Trunks.Dial(ctx, id)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.peers[id]; p != nil {
		m.postponeDown(p, time.Now())
	}
	return countingConn{raw, m.sent}, nil
}

// dialTrunk opens an authenticated connection to a member through its trunk.
func (m *Mesh) dialTrunk(ctx context.Context, id gateway.ID) (*wire, error) {
	raw, err := m.connectTrunk(ctx, id, handshakeTimeout)
	if err != nil {
		return nil, err
	}
	return m.secureTrunk(ctx, raw, id, true)
}

// secureTrunk runs the TLS handshake on a connection in the trunk of a member, who must prove its own key. It offers
// only links, so nobody joins or logs in this way. It closes raw if it fails.
func (m *Mesh) secureTrunk(ctx context.Context, raw net.Conn, id gateway.ID, client bool) (*wire, error) {
	w, err := m.self.handshake(ctx, raw, client, protoLink)
	if err != nil {
		return nil, err
	}
	if gateway.IDOf(w.key) != id {
		w.close()
		return nil, errAnotherGateway
	}
	w.inTrunk = true
	return w, nil
}

// acceptTrunks serves the connections that come through trunks, until ctx ends.
func (m *Mesh) acceptTrunks(ctx context.Context) error {
	for {
		raw, id, err := m.cfg.Trunks.Accept(ctx)
		if err != nil {
			if loop.Sleep(ctx, acceptPause) != nil {
				return ctx.Err()
			}
			m.log.Debug("accept", "err", err)
			continue
		}
		s := &unauthenticatedConn{
			Conn:     countingConn{raw, m.sent},
			from:     netip.AddrPortFrom(netip.AddrFrom16(id), 0), // each trunk is a source of its own
			fromPeer: true,
			limiter:  &m.port.limiter,
		}
		if !m.hasTrunk(id) {
			raw.Close()
			continue
		}
		if entered, _ := m.port.limiter.acquire(s); !entered {
			raw.Close()
			continue
		}
		m.spawn(func() {
			if err := m.serveTrunk(ctx, s, id); err != nil && ctx.Err() == nil {
				m.log.Debug("connection through the trunk ended", "peer", id, "err", err)
			}
		})
	}
}

// hasTrunk reports whether SetTrunks has named a gateway, and Block has not.
func (m *Mesh) hasTrunk(id gateway.ID) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, blocked := m.blocked[id]
	return m.trunks[id] != nil && !blocked
}

// serveTrunk is serveConn for a connection in the trunk of a member.
func (m *Mesh) serveTrunk(ctx context.Context, s *unauthenticatedConn, id gateway.ID) error {
	defer s.Close()
	release := context.AfterFunc(ctx, func() { s.Close() })
	defer release()
	s.limit(helloBytes)
	w, err := m.secureTrunk(ctx, s, id, false)
	if err != nil {
		return err
	}
	return m.serveLink(ctx, w, netip.AddrPort{}, s.authenticated, release)
}
