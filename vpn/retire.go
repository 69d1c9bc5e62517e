package vpn

import (
	"crypto/rand"
	"slices"
)

// RetireKeys stops sending under all keys that this gateway has now: those of devices, of trunks, of imports, and of
// handshakes in progress. It is for a process whose memory may have been restored from a snapshot, and which therefore
// cannot know which counters it has used.
//
// The engine still receives under the old keys. A packet to send waits for a handshake, which starts at once. The
// incarnation changes, so that other gateways export their sessions again.
func (e *Engine) RetireKeys() {
	e.renewIncarnation() // first, so that a concurrent TakeOver either fails or has added its peer
	for _, k := range e.imports.devices() {
		e.imports.drop(k)
	}
	for _, p := range slices.Concat(e.allPeers(), e.trunks.peers()) {
		e.retirePeer(p)
	}
}

func (e *Engine) renewIncarnation() {
	var random [8]byte
	rand.Read(random[:])
	e.incarnation.Store(le.Uint64(random[:]))
}

func (e *Engine) retirePeer(p *peer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	e.cancelHandshake(p) // a replayed response would give the same keys again
	for _, kp := range append([]*keypair{p.current.Load(), p.previous, p.next}, p.alternates...) {
		if kp != nil {
			kp.sealer.exhaust()
		}
	}
	p.sentHandshake.Store(0)
	if p.trunk != nil {
		p.trunk.nextAttempt.Store(0)
	}
}

// peers returns the peers of all trunks.
func (t *trunkTable) peers() (all []*peer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, trunk := range t.byID {
		if m := trunk.member.Load(); m != nil {
			all = append(all, m.peer)
		}
	}
	return all
}
