package vpn

import (
	"slices"
	"time"

	"gatemesh/internal/loop"
)

// A trunk uses WireGuard's handshake with the two gateway keys. Unlike a device and its gateway, both ends often
// initiate at the same moment. So each end sends under the most recently confirmed keypair, and also accepts a few
// former keypairs, kept in peer.alternates. It then does not matter which keypair the other end has chosen.

const (
	trunkRetry    = 500 * time.Millisecond // retry delay after the first initiation; doubles up to RekeyTimeout
	maxFormerKeys = 4
)

// trunkPSK derives a preshared key from one of Trunk.Secrets. The preshared key also separates trunk handshakes from
// backup peer handshakes, which use the same gateway key.
func trunkPSK(secret Key) *Key { return new(Key(hash([]byte("gatemesh trunk v2"), secret[:]))) }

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
	member, now := p.trunk.member.Load(), e.now()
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
	p.attempts, p.trunk.lastAttempt = p.attempts+1, now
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
		if ep, err := e.parseEndpoint(addr); err == nil && !slices.Contains(addrs[:i], addr) {
			targets = append(targets, newEndpoint(ep))
		}
	}
	return targets
}

// answerTrunk responds to an initiation that names the key of another gateway.
func (e *Engine) answerTrunk(t *trunk, in *incoming, from *endpoint) {
	member := t.member.Load()
	if member == nil || member.Key != in.device || len(member.Secrets) == 0 {
		return
	}
	m, err := e.acceptTrunk(member.peer, trunkPSK(member.Secrets[0]), in, from)
	if err != nil {
		e.countRefused(err)
		return
	}
	e.sendUnfenced([][]byte{m}, from)
}

// acceptTrunk authenticates an initiation, and creates the next keypair and the response. The initiation's timestamp
// counts as received only once the keys are confirmed (see initiationFilter.noteUnconfirmed).
func (e *Engine) acceptTrunk(p *peer, psk *Key, in *incoming, from *endpoint) ([]byte, error) {
	id, now := e.trunks.identity, e.now()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() {
		return nil, errDead
	}
	if err := p.ensureSecret(id); err != nil {
		return nil, err
	}
	ts, err := in.openTimestamp(&p.secret)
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
	m, k, err := in.respond(p.key, psk, local)
	if err != nil {
		e.indices.release(local)
		return nil, err
	}
	p.noteUnconfirmed(ts)
	e.eraseKeypairs(p.next)
	p.next, p.nextTimestamp, p.candidate, p.lastInitiation = newKeypair(p, id, &k, now, false), ts, from, now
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
	if p := e.awaitingPeer(m); p != nil && p.trunk != nil && checkMAC1(&e.trunks.identity.mac1Key, m) {
		return p
	}
	return nil
}

// finishTrunk handles the response to our initiation, and confirms the keys at once.
func (e *Engine) finishTrunk(p *peer, m []byte, from *endpoint) {
	id, now := e.trunks.identity, e.now()
	p.mu.Lock()
	out := p.pending
	var k keys
	err := errHandshake
	if out != nil && out.local == le.Uint32(m[8:]) && !out.timedOut(now) {
		k, err = p.trunk.finish(id, out, m)
	}
	if err != nil {
		p.mu.Unlock()
		e.count.badHandshake.Add(1)
		return
	}
	e.pending.remove(out.local)
	out.erase()
	p.pending = nil
	kp := newKeypair(p, id, &k, now, true)
	e.indices.put(kp)
	e.useAtTrunk(p, kp, from, now)
	p.mu.Unlock()
	e.sendTrunkKeepalive(p, now)
	if p.trunk.requestWaits.Swap(false) {
		e.sendLiveness(p, livenessRequest, NoReply, now)
	}
}

// finish derives the keys from a response. The response does not name its preshared key, so each secret is tried.
func (t *trunk) finish(id *clusterIdentity, out *outgoing, response []byte) (keys, error) {
	if member := t.member.Load(); member != nil {
		for _, secret := range member.Secrets {
			if k, err := id.finish(*out, trunkPSK(secret), response); err == nil {
				return k, nil
			}
		}
	}
	return keys{}, errHandshake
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

// If a gateway is unreachable in the mesh, a liveness request over the trunk can check whether it still serves devices.
// Request and reply are transport messages, so they are authenticated and replay-protected. The reply repeats the time
// of the request, so a delayed reply is not mistaken for a fresh one. The first byte distinguishes both from IP
// packets.
//
//	kind (1 byte) │ Liveness (1; 0 in a request) │ zeros (6) │ time of the request on the requester's clock (8)
const (
	livenessRequest = 1
	livenessReply   = 2
	livenessSize    = 16
)

// Liveness is what a gateway replies to [Engine.AskLiveness].
type Liveness uint8

// The values of Liveness.
const (
	NoReply    Liveness = iota // the gateway serves no devices, or is unreachable
	Serving                    // the gateway serves its own devices
	TakingOver                 // the gateway also takes over the devices of unreachable gateways
)

// SetLiveness sets the reply to liveness requests. No reply is sent after the send deadline.
func (e *Engine) SetLiveness(l Liveness) { e.trunks.liveness.Store(uint32(l)) }

// AskLiveness sends one liveness request to a member, even if it is not [Trunk.Alive]. If the trunk is not working, it
// starts a handshake at all of that gateway's addresses, and sends the request after the handshake. Config.Replied gets
// the reply.
func (e *Engine) AskLiveness(id PartnerID) {
	t, now := e.trunkTo(id), e.now()
	m := t.member.Load()
	if m == nil {
		return
	}
	p, works := m.peer, t.carries(m.peer, now)
	e.sendLiveness(p, livenessRequest, NoReply, now)
	t.awaited.CompareAndSwap(0, int64(now))
	if kp := p.current.Load(); works && kp != nil && !kp.dueAtTrunk(now) {
		return
	}
	p.mu.Lock()
	p.attempts = max(p.attempts, 1)
	t.nextAttempt.Store(min(t.nextAttempt.Load(), int64(t.lastAttempt+trunkRetry)))
	p.mu.Unlock()
	t.requestWaits.Store(true)
	e.requestTrunk(p, now)
}

// sendLiveness sends a liveness request or reply, if there are usable keys.
func (e *Engine) sendLiveness(p *peer, kind byte, l Liveness, asked time.Duration) {
	kp := p.current.Load()
	if !kp.usable(e.now()) {
		return
	}
	b := make([]byte, headerSize+livenessSize+tagSize)
	b[headerSize], b[headerSize+1] = kind, byte(l)
	le.PutUint64(b[headerSize+8:], uint64(asked))
	if m, ok := kp.sealer.seal(b, livenessSize); ok {
		e.sendSealed(p, [][]byte{m})
	}
}

// handleLiveness reports whether the content of a trunk's message is a request or a reply, and handles it.
func (e *Engine) handleLiveness(p *peer, content []byte) bool {
	if len(content) != livenessSize || (content[0] != livenessRequest && content[0] != livenessReply) {
		return false
	}
	says, asked, now := Liveness(content[1]), time.Duration(le.Uint64(content[8:])), e.now()
	if content[0] == livenessRequest {
		if own := Liveness(e.trunks.liveness.Load()); own != NoReply && !e.fenced() {
			e.sendLiveness(p, livenessReply, own, asked)
		}
	} else if says <= TakingOver && asked >= 0 && asked <= now && e.cfg.Replied != nil {
		e.cfg.Replied(p.trunk.id, says, now-asked)
	}
	return true
}
