package mesh

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"
	"syscall"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/printable"
)

var errAnotherGateway = errors.New("connected to an unexpected gateway")

// isConnRefused reports whether the error of a dial that took the given time means that the remote host refused or reset
// the connection. A late reset does not count: an overloaded peer sends one when its handshake has timed out.
func isConnRefused(err error, took time.Duration) bool {
	if took >= handshakeTimeout {
		return false
	}
	// 10061 and 10054 are WSAECONNREFUSED and WSAECONNRESET. Package syscall does not map them to
	// the portable errors.
	var errno syscall.Errno
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ECONNRESET) ||
		(errors.As(err, &errno) && (errno == 10061 || errno == 10054))
}

// dialLink dials the address, establishes a link and returns the ID of the remote gateway. It returns no error if that
// gateway is already linked, or if a preferred link replaces the new link.
func (m *Mesh) dialLink(ctx context.Context, a netip.AddrPort, timeout time.Duration) (gateway.ID, error) {
	m.mu.Lock()
	m.dialing[a]++
	m.mu.Unlock()
	id, err := m.dialControl(ctx, a, timeout)
	m.mu.Lock()
	m.dialing[a]--
	if m.dialing[a] == 0 {
		delete(m.dialing, a)
	}
	if id != (gateway.ID{}) {
		if len(m.idAt) >= maxAddrs {
			clear(m.idAt)
		}
		m.idAt[a] = id
	}
	m.mu.Unlock()
	if err != nil && ctx.Err() == nil {
		m.recordRefusal(a, id, err, false)
		m.log.Debug("cannot establish link", "addr", a, "err", err)
	}
	return id, err
}

func (m *Mesh) dialControl(ctx context.Context, a netip.AddrPort, timeout time.Duration) (gateway.ID, error) {
	w, err := m.dialWire(ctx, a, timeout)
	if err != nil {
		return gateway.ID{}, err
	}
	if w.proto == protoReverse {
		return m.offerCopy(ctx, w, a)
	}
	return m.openLink(ctx, w, a)
}

// openLink turns a connection that this gateway dialed into a link, or closes the connection.
func (m *Mesh) openLink(ctx context.Context, w *wire, a netip.AddrPort) (gateway.ID, error) {
	id := gateway.IDOf(w.key)
	if id == m.self.id {
		w.close()
		return id, nil
	}
	silent, locked := m.lockDial(id, w)
	if !locked {
		w.close()
		return id, nil
	}
	defer m.unlockDial(id)
	release := context.AfterFunc(ctx, w.close)
	defer release()
	var nonce [16]byte
	if _, err := rand.Read(nonce[:]); err != nil {
		w.close()
		return id, fmt.Errorf("generate link ID: %w", err)
	}
	ours := m.ownHello(w, classControl, nonce)
	ours.Silent = silent
	theirs, rtt, err := m.exchangeHellos(w, ours)
	var refused *RefusedError
	if errors.As(err, &refused) && refused.code == refusedDuplicate {
		w.close()
		return id, nil
	}
	if err != nil {
		w.close()
		return id, err
	}
	l := newLink(m, w, theirs, m.self.id, a)
	l.rtt = rtt
	if !m.installLink(l, ours) {
		w.refuse(refusedDuplicate, "")
		return id, nil
	}
	m.spawn(func() { l.run(ctx) })
	m.joinGossip(l)
	return id, nil
}

// dialWire opens an authenticated connection to the address.
func (m *Mesh) dialWire(ctx context.Context, a netip.AddrPort, timeout time.Duration) (*wire, error) {
	dialing, cancel := context.WithTimeout(ctx, timeout+m.health.slack()/4)
	defer cancel()
	raw, err := m.Dial(dialing, a)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}
	return m.self.handshake(ctx, raw, true, protoLink, protoReverse)
}

// lockDial reserves the right to establish a link to id. It returns false if another attempt is in progress, or if the
// existing link is to be kept. It also returns hello.Silent.
func (m *Mesh) lockDial(id gateway.ID, w *wire) (silent []byte, locked bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peer(id)
	if p == nil || p.dialLocked || m.leaving {
		return nil, false
	}
	switch l := p.link; {
	case l == nil:
	case w.inTrunk && !p.unwatched && !p.isFresh(time.Now()):
		silent = l.hello.Link
	case !l.yieldsTo(w, m.self.id), l.dialer == m.self.id && l.control.route() == w.route():
		return nil, false
	}
	p.dialLocked = true
	return silent, true
}

func (m *Mesh) unlockDial(id gateway.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.peers[id]; p != nil {
		p.dialLocked = false
	}
}

// ownHello returns the hello of this gateway for a connection.
func (m *Mesh) ownHello(w *wire, c class, nonce [16]byte) hello {
	m.mu.Lock()
	h := hello{
		Cluster:  m.cfg.Cluster[:],
		ProtoMin: protoMin,
		ProtoMax: protoMax,
		Version:  m.cfg.Version,
		Format:   m.cfg.Format,
		Name:     m.cfg.Name,
		Started:  m.started,
		Copy:     m.isCopy.Load(),
		Class:    c,
		Addr:     m.addr,
		Boot:     m.boot,
		Link:     nonce[:],
		States:   m.stateNames,
		Gossip:   m.gossipBoot,
		Outside:  m.own.Outside,
	}
	m.mu.Unlock()
	h.Apart = m.isApart(w)
	if c == classControl && m.cfg.HelloData != nil {
		h.HelloData = m.cfg.HelloData(gateway.IDOf(w.key))
	}
	return h
}

// exchangeHellos exchanges hellos as the dialer. The caller must then send kindOpen or refuse.
func (m *Mesh) exchangeHellos(w *wire, ours hello) (hello, time.Duration, error) {
	ours.Voucher = m.cfg.Voucher(gateway.IDOf(w.key), ours.Class == classControl && m.isUnknownTo(gateway.IDOf(w.key)))
	ours.WantsVoucher = m.cfg.Admit != nil && m.cfg.Admit(w.key, nil) != nil
	begin := time.Now()
	if err := w.write(handshakeTimeout, encode(kindHello, ours)); err != nil {
		return hello{}, 0, fmt.Errorf("send hello: %w", err)
	}
	k, body, rtt, err := m.readDecision(w, begin)
	if err != nil {
		return hello{}, 0, fmt.Errorf("read hello: %w", err)
	}
	if k == kindRefuse {
		return hello{}, 0, m.onRefusal(w.key, parseRefusal(body))
	}
	if k != kindHello {
		return hello{}, 0, fmt.Errorf("%w: kind %d instead of a hello", errFrame, k)
	}
	theirs, err := parseHello(body)
	if err != nil {
		return hello{}, 0, err
	}
	if !bytes.Equal(theirs.Link, ours.Link) {
		return hello{}, 0, fmt.Errorf("%w: hello for another link", errFrame)
	}
	if code := m.checkHello(w, theirs); code != 0 {
		return hello{}, 0, m.refuse(w, theirs, code)
	}
	return theirs, rtt, nil
}

// refuse sends a refusal to the sender of a hello and returns the refusal as an error.
func (m *Mesh) refuse(w *wire, theirs hello, code reason) error {
	e := &RefusedError{Reason: "by us: " + code.String(), code: code, byUs: true}
	text := ""
	if _, ok := commonVersion(theirs.ProtoMin, theirs.ProtoMax); !ok && code == refusedVersion {
		text = versionMismatch(theirs.ProtoMin, theirs.ProtoMax)
		e.Reason += fmt.Sprintf(": the peer supports protocol version %s, this gateway %s",
			versionRange(theirs.ProtoMin, theirs.ProtoMax),
			versionRange(protoMin, protoMax))
	}
	if code == refusedSuspended {
		text = m.formatMismatch(theirs)
	}
	if code == refusedSuspended && text != "" { // the code only makes the peer stop serving; the cause is its version
		e.Reason = fmt.Sprintf("by us: the peer runs version %s, and the cluster requires data format %d",
			printable.Text(theirs.Version), m.cfg.RequiredFormat())
	}
	id := gateway.IDOf(w.key)
	r := refusal{Code: code, Text: clipText(text, maxReason), Cause: m.exclusionCause(id, code)}
	if code == refusedCopy {
		r.Original = m.linkTo(id).processAddr()
	}
	if code.excludes() && theirs.WantsVoucher {
		r.Voucher = m.cfg.Voucher(id, true)
	}
	w.refuseWith(r)
	return e
}

// checkHello returns 0 if the sender of a hello may have a link, or the reason for refusing it.
func (m *Mesh) checkHello(w *wire, theirs hello) reason {
	_, speaks := commonVersion(theirs.ProtoMin, theirs.ProtoMax)
	switch {
	case !speaks:
		return refusedVersion
	case !bytes.Equal(theirs.Cluster, m.cfg.Cluster[:]):
		return refusedCluster
	case gateway.IDOf(w.key) == m.self.id:
		return refusedSelf
	}
	m.takeHelloData(w, theirs.HelloData)
	if err := m.admit(w.key, theirs); err != nil {
		m.limitedLog.Warn("peer not admitted", "peer", gateway.IDOf(w.key), "name", theirs.Name, "err", err)
		return reasonOf(err)
	}
	return m.checkCopy(w, theirs)
}

// admit returns the reason for which the sender of a hello may not be a member, or nil.
func (m *Mesh) admit(key ed25519.PublicKey, theirs hello) error {
	if m.cfg.Admit != nil {
		if err := m.cfg.Admit(key, theirs.Voucher); err != nil {
			return err
		}
	}
	if text := m.formatMismatch(theirs); text != "" {
		return fmt.Errorf("%w: %s", ErrSuspended, text)
	}
	return nil
}

// formatMismatch explains why the sender of a hello is too old for the cluster's data. It returns "" if it is not.
func (m *Mesh) formatMismatch(theirs hello) string {
	if m.cfg.RequiredFormat == nil {
		return ""
	}
	required := m.cfg.RequiredFormat()
	if theirs.Format >= required {
		return ""
	}
	return fmt.Sprintf("the cluster requires data format %d; update this gateway to version %s", required, m.cfg.Version)
}

// keepBulk redials the bulk connection until the link closes.
func (l *link) keepBulk(ctx context.Context) {
	backoff := time.Duration(0)
	for {
		select {
		case <-l.done:
			return
		case <-time.After(backoff):
		}
		began := time.Now()
		err := l.dialBulk(ctx)
		l.mesh.log.Debug("bulk connection closed", "peer", l.id, "err", err)
		backoff = dialBackoff.Next(backoff)
		if time.Since(began) > time.Minute {
			backoff = dialBackoff.Min
		}
	}
}

// dialBulk opens a bulk connection and serves it until it ends.
func (l *link) dialBulk(ctx context.Context) error {
	w, err := l.dialExtra(ctx, classBulk)
	if err != nil {
		return err
	}
	defer w.close()
	release := context.AfterFunc(ctx, w.close)
	defer release()
	return l.bulk(w)
}

// dialExtra opens an additional connection for a link that this gateway dialed, over the same route as the control
// connection.
func (l *link) dialExtra(ctx context.Context, c class) (w *wire, err error) {
	switch l.control.route() {
	case routeDirect:
		w, err = l.mesh.dialWire(ctx, l.addr, dialTimeout)
	case routeTrunk:
		w, err = l.mesh.dialTrunk(ctx, l.id)
	case routeRelay:
		w, err = l.control.via.dialThrough(ctx, l.id)
	}
	if err != nil {
		return nil, err
	}
	release := context.AfterFunc(ctx, w.close)
	defer release()
	if err := l.attach(w, c); err != nil {
		w.close()
		return nil, err
	}
	return w, nil
}

// attach exchanges the hellos that make w a connection of l.
func (l *link) attach(w *wire, c class) error {
	if !w.key.Equal(l.key) {
		return errAnotherGateway
	}
	theirs, _, err := l.mesh.exchangeHellos(w, l.mesh.ownHello(w, c, [16]byte(l.hello.Link)))
	if err != nil {
		return err
	}
	if theirs.Boot != l.hello.Boot {
		return errors.New("connected to a different process of the peer")
	}
	return w.write(controlTimeout, encode(kindOpen, nil))
}
