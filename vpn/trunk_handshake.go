package vpn

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/vpn/noise"
)

// A trunk uses WireGuard's handshake with the two gateway keys. Unlike a device and its gateway, both ends often
// initiate at the same moment. So each end sends under the most recently confirmed keypair, and also accepts a few
// former keypairs, kept in peer.alternates. It then does not matter which keypair the other end has chosen.

const (
	trunkRetry    = 500 * time.Millisecond // retry delay after the first initiation; doubles up to RekeyTimeout
	maxFormerKeys = 4
)

// dueAtTrunk reports whether a trunk's keypair needs a rekey. Unlike keypair.stale, it makes the responder rekey too, a
// little later than the initiator. This is needed because both ends may be responders after simultaneous handshakes.
func (kp *keypair) dueAtTrunk(now time.Duration) bool {
	return kp.stale(now) || now-kp.created > RekeyAfterTime+newHandshakeAfter
}

// requestTrunk asks a worker to start a handshake, unless it is too soon. The packet path may call it.
func (e *Engine) requestTrunk(p *peer, now time.Duration) {
	if int64(now) >= p.trunk.nextAttempt.Load() {
		e.queueInitiation(p, false)
	}
}

// initiateTrunk sends an initiation. The first attempt goes to the most likely address, and later attempts go to all
// addresses, as does the attempt of RenewTrunk. A retry is triggered by the next packet, not by a timer.
func (e *Engine) initiateTrunk(p *peer) {
	defer p.queued.Store(false)
	member := p.trunk.member.Load()
	now := e.now()
	if member == nil || int64(now) < p.trunk.nextAttempt.Load() {
		return
	}
	targets := e.trunkTargets(member)
	p.mu.Lock()
	if p.attempts == 0 && p.trunk.renewal.Load() == nil {
		targets = targets[:min(len(targets), 1)]
	}
	p.trunk.nextAttempt.Store(int64(now + loop.Backoff{Min: trunkRetry, Max: RekeyTimeout}.Doubled(int(p.attempts))))
	p.trunk.blocked.Store(p.attempts >= blockedAfter)
	p.attempts++
	p.trunk.lastAttempt = now
	p.mu.Unlock()
	if len(targets) == 0 {
		return
	}
	m, _, err := e.makeInitiation(p, targets[0])
	if err != nil {
		e.cfg.Log.Debug("create trunk initiation", "error", err)
		return
	}
	e.schedule.at(p, now+2*RekeyTimeout) // to discard the handshake if it gets no response
	for _, to := range targets {
		e.sendUnfenced([][]byte{m[:]}, to)
	}
}

// trunkTargets returns a gateway's candidate addresses, the last confirmed address first.
func (e *Engine) trunkTargets(m *trunkMember) (targets []*endpoint) {
	addrs := m.Addrs
	if at := m.peer.endpoint.Load(); at != nil {
		addrs = slices.Insert(slices.Clone(addrs), 0, at.addr)
	}
	for i, addr := range addrs {
		var source netip.Addr
		if e.cfg.TrunkSource != nil {
			source = e.cfg.TrunkSource(addr.Addr())
		}
		if ep, err := e.directEndpoint(addr, source); err == nil && !slices.Contains(addrs[:i], addr) {
			targets = append(targets, ep)
		}
	}
	return targets
}

// answerTrunk responds to an initiation that names the key of another gateway.
func (e *Engine) answerTrunk(t *trunk, in *noise.Incoming, from *endpoint) {
	member := t.member.Load()
	if member == nil || member.Key != in.Device || len(member.Secrets) == 0 {
		return
	}
	m, err := e.acceptTrunk(member, in, from)
	if err != nil {
		e.countRefused(err)
		return
	}
	e.sendUnfenced([][]byte{m}, from)
}

// acceptTrunk authenticates an initiation, and creates the next keypair and the response. The initiation's timestamp
// counts as received only once the keys are confirmed (see initiationFilter.noteUnconfirmed).
func (e *Engine) acceptTrunk(member *trunkMember, in *noise.Incoming, from *endpoint) ([]byte, error) {
	p := member.peer
	id := e.trunks.identity
	now := e.now()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() {
		return nil, errDead
	}
	if err := p.ensureSecret(id); err != nil {
		return nil, err
	}
	ts, err := in.OpenTimestamp(&p.secret)
	if err != nil {
		return nil, err
	}
	if err := p.checkTimestamp(ts, Device{}, now); err != nil {
		return nil, err
	}
	local, err := e.indices.reserve()
	if err != nil {
		return nil, err
	}
	chosen := member.suites()[0]
	m, k, err := in.Respond(chosen.psk(member.Secrets[0]), local)
	if err != nil {
		e.indices.release(local)
		return nil, err
	}
	p.noteUnconfirmed(ts)
	e.eraseKeypairs(p.next)
	p.next = chosen.newKeypair(p, id, &k, now, false)
	p.nextTimestamp = ts
	p.candidate = from
	p.lastInitiation = now
	e.indices.put(p.next)
	e.schedule.at(p, now+RejectAfterTime)
	e.putMACs(p, m[:])
	return m[:], nil
}

// answeredTrunk returns the peer of the trunk whose initiation a message claims to answer, or nil.
func (e *Engine) answeredTrunk(m []byte) *peer {
	if messageType(m) != typeResponse {
		return nil
	}
	if p := e.awaitingPeer(m); p != nil && p.trunk != nil && e.trunks.identity.CheckMAC1(m) {
		return p
	}
	return nil
}

// finishTrunk handles the response to our initiation, and confirms the keys at once.
func (e *Engine) finishTrunk(p *peer, m []byte, from *endpoint) {
	id := e.trunks.identity
	now := e.now()
	p.mu.Lock()
	out := p.pending
	var k noise.Keys
	var chosen *suite
	err := noise.ErrForged
	if out != nil && out.Local == le.Uint32(m[8:]) && !out.timedOut(now) {
		k, chosen, err = p.trunk.finish(id, out, m)
	}
	if err != nil {
		p.mu.Unlock()
		e.count.badHandshake.Add(1)
		return
	}
	e.pending.remove(out.Local)
	out.Erase()
	p.pending = nil
	kp := chosen.newKeypair(p, id, &k, now, true)
	e.indices.put(kp)
	e.useAtTrunk(p, kp, from, now)
	p.mu.Unlock()
	e.sendTrunkKeepalive(p, now)
}

// finish derives the keys from a response, and finds the suite that the responder has chosen. The response does not name
// its preshared key, so each secret is tried with each suite.
func (t *trunk) finish(id *clusterIdentity, out *outgoing, response []byte) (noise.Keys, *suite, error) {
	member := t.member.Load()
	if member == nil {
		return noise.Keys{}, nil, noise.ErrForged
	}
	for _, s := range member.suites() {
		for _, secret := range member.Secrets {
			if k, err := id.Finish(out.Outgoing, s.psk(secret), response); err == nil {
				return k, s, nil
			}
		}
	}
	return noise.Keys{}, nil, noise.ErrForged
}

// confirmTrunk is confirmKeypair for a trunk.
func (e *Engine) confirmTrunk(kp *keypair) {
	p := kp.peer
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.next == kp {
		p.next = nil
		p.confirmTimestamp(p.nextTimestamp)
		kp.confirmed.Store(true)
		e.useAtTrunk(p, kp, p.candidate, e.now())
	}
}

// useAtTrunk installs kp, which the other gateway is known to have, as the current keypair. Called with p.mu held.
func (e *Engine) useAtTrunk(p *peer, kp *keypair, at *endpoint, now time.Duration) {
	e.setEndpoint(p, at)
	if old := p.current.Swap(kp); old != nil {
		p.alternates = append(p.alternates, old)
	}
	if len(p.alternates) > maxFormerKeys {
		e.eraseKeypairs(p.alternates[0])
		p.alternates = slices.Delete(p.alternates, 0, 1)
	}
	p.attempts = 0
	p.trunk.blocked.Store(false)
	e.heardTrunk(p, false, now)
	e.schedule.at(p, kp.created+RejectAfterTime)
	if renewed := p.trunk.renewal.Swap(nil); renewed != nil {
		close(*renewed)
	}
}

// fireTrunkTimers is fireTimers for a trunk, whose peer lasts for as long as the gateway is a member.
func (e *Engine) fireTrunkTimers(p *peer, now time.Duration) {
	if due(&p.timers.keepalive, now) {
		e.sendTrunkKeepalive(p, now)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	retired := p.expire(now)
	e.eraseKeypairs(retired[:]...)
	at := earliest(p.timers.next(), p.nextExpiry())
	p.alternates = slices.DeleteFunc(p.alternates, func(kp *keypair) bool {
		if kp.expired(now) {
			e.eraseKeypairs(kp)
			return true
		}
		at = earliest(at, kp.created+RejectAfterTime)
		return false
	})
	if p.pending != nil && p.pending.timedOut(now) {
		e.cancelHandshake(p)
	} else if p.pending != nil {
		at = earliest(at, p.pending.created+2*RekeyTimeout)
	}
	if at != 0 {
		e.schedule.at(p, at)
	}
}
