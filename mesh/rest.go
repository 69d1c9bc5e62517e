package mesh

import "sync"

// rest is the time in which a gateway has never had another one to talk to. It runs no gossip, and its heartbeats are
// loop.Period apart. It ends once and for all, so a gateway that has peers, or has lost them, never depends on it.
//
//	        Wake, a link, gossip         a heartbeat has run
//	resting ────────────────────► awake ────────────────────► links may start
type rest struct {
	awake, beating chan struct{}
	wake, beat     func() // close them, once
}

func newRest(resting bool) *rest {
	r := &rest{awake: make(chan struct{}), beating: make(chan struct{})}
	r.wake, r.beat = sync.OnceFunc(func() { close(r.awake) }), sync.OnceFunc(func() { close(r.beating) })
	if !resting {
		r.wake()
		r.beat()
	}
	return r
}

// Wake ends the rest that Config.Rest allows. It does not block.
func (m *Mesh) Wake() { m.rest.wake() }

// Awake returns a channel that is closed when the mesh does not rest, or no longer.
func (m *Mesh) Awake() <-chan struct{} { return m.rest.awake }

// Resting reports whether the mesh rests: then no other gateway was ever linked to it. Before the first one is,
// Config.Heartbeat is called with Resting false.
func (m *Mesh) Resting() bool {
	select {
	case <-m.rest.awake:
		return false
	default:
		return true
	}
}
