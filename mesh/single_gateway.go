package mesh

import (
	"sync"
)

// singleMode tracks single-gateway mode, in which a gateway has never had a peer. In this mode gossip does not run, and
// heartbeats are loop.Period apart. Once the mode has ended, it never resumes, even if all peers go away.
//
//	        End…, a link, gossip         a heartbeat has run
//	single ─────────────────────► ended ────────────────────► links may start
type singleMode struct {
	singleEnded, firstHeartbeat chan struct{}
	end, beat                   func() // close singleEnded and firstHeartbeat, respectively; safe to call repeatedly
}

func newSingleMode(single bool) *singleMode {
	r := &singleMode{singleEnded: make(chan struct{}), firstHeartbeat: make(chan struct{})}
	r.end = sync.OnceFunc(func() { close(r.singleEnded) })
	r.beat = sync.OnceFunc(func() { close(r.firstHeartbeat) })
	if !single {
		r.end()
		r.beat()
	}
	return r
}

// EndSingleGateway ends single-gateway mode, see Config.SingleGateway. It does not block.
func (m *Mesh) EndSingleGateway() { m.singleMode.end() }

// SingleGatewayEnded returns a channel that is closed when the mesh is not, or no longer, in single-gateway mode.
func (m *Mesh) SingleGatewayEnded() <-chan struct{} { return m.singleMode.singleEnded }

// IsSingleGateway reports whether the mesh is in single-gateway mode, which implies that no peer was ever linked. When
// the mode ends, Config.Heartbeat is called at least once before the first link starts. During that call,
// IsSingleGateway already returns false.
func (m *Mesh) IsSingleGateway() bool {
	select {
	case <-m.singleMode.singleEnded:
		return false
	default:
		return true
	}
}
