package vpn

import "time"

// If a gateway is unreachable in the mesh, a liveness request over the trunk can check whether it still serves devices. Request
// and reply are transport messages, so they are authenticated and replay-protected. The reply repeats the time of the request,
// so a delayed reply counts as old. The first byte distinguishes both from IP packets.
//
//	kind (1 byte) │ Liveness (1; 0 in a request) │ zeros (6) │ time of the request on the requester's clock (8)
const (
	livenessRequest = 1
	livenessReply   = 2
	livenessSize    = 16
)

// Liveness is what a gateway replies to [Gateway.AskLiveness].
type Liveness uint8

// The values of Liveness.
const (
	NoReply    Liveness = iota // the gateway serves no devices, or is unreachable
	Serving                    // the gateway serves its own devices
	TakingOver                 // the gateway also takes over the devices of unreachable gateways
)

// livenessResult is the reply to the latest request that was answered.
type livenessResult struct {
	Liveness
	asked time.Duration
}

// SetLiveness sets the reply to liveness requests. No reply is sent after the send deadline.
func (g *Gateway) SetLiveness(l Liveness) { g.trunks.liveness.Store(uint32(l)) }

// AskLiveness sends one liveness request to a member, even if it is not [Trunk.Alive]. If the trunk is not working, it starts a
// handshake at all of that gateway's addresses, and sends the request after the handshake.
func (g *Gateway) AskLiveness(id PartnerID) {
	t, now := g.trunkTo(id), g.now()
	m := t.member.Load()
	if m == nil {
		return
	}
	p, works := m.peer, t.carries(m.peer, now)
	g.sendLiveness(p, livenessRequest, NoReply, now)
	t.awaited.CompareAndSwap(0, int64(now))
	if kp := p.current.Load(); works && kp != nil && !kp.dueAtTrunk(now) {
		return
	}
	p.mu.Lock()
	p.attempts = max(p.attempts, 1)
	t.nextAttempt.Store(min(t.nextAttempt.Load(), int64(t.lastAttempt+trunkRetry)))
	p.mu.Unlock()
	t.requestWaits.Store(true)
	g.requestTrunk(p, now)
}

// LivenessOf returns the reply of a gateway to a request that is at most maxAge old.
func (g *Gateway) LivenessOf(id PartnerID, maxAge time.Duration) Liveness {
	if r := g.trunkTo(id).liveness.Load(); r != nil && g.now()-r.asked <= maxAge {
		return r.Liveness
	}
	return NoReply
}

// sendLiveness sends a liveness request or reply, if there are usable keys.
func (g *Gateway) sendLiveness(p *peer, kind byte, l Liveness, asked time.Duration) {
	kp := p.current.Load()
	if !kp.usable(g.now()) {
		return
	}
	b := make([]byte, headerSize+livenessSize+tagSize)
	b[headerSize], b[headerSize+1] = kind, byte(l)
	le.PutUint64(b[headerSize+8:], uint64(asked))
	if m, ok := kp.sealer.seal(b, livenessSize); ok {
		g.sendSealed(p, [][]byte{m})
	}
}

// handleLiveness reports whether the content of a trunk's message is a request or a reply, and handles it.
func (g *Gateway) handleLiveness(p *peer, content []byte) bool {
	if len(content) != livenessSize || content[0] != livenessRequest && content[0] != livenessReply {
		return false
	}
	r := livenessResult{Liveness(content[1]), time.Duration(le.Uint64(content[8:]))}
	if content[0] == livenessRequest {
		if own := Liveness(g.trunks.liveness.Load()); own != NoReply && !g.fenced() {
			g.sendLiveness(p, livenessReply, own, r.asked)
		}
	} else if last := p.trunk.liveness.Load(); r.Liveness <= TakingOver && r.asked >= 0 && r.asked <= g.now() && (last == nil || last.asked <= r.asked) {
		p.trunk.liveness.Store(&r)
	}
	return true
}
