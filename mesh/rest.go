package mesh

import "sync"

// singleMode is the time in which a gateway has never had another one to talk to. It runs no gossip, and its heartbeats are
// loop.Period apart. It ends once and for all, so a gateway that has peers, or has lost them, never depends on it.
//
//	        End…, a link, gossip         a heartbeat has run
//	single ─────────────────────► ended ────────────────────► links may start
type singleMode struct {
	singleEnded, firstHeartbeat chan struct{}
	end, beat                   func() // close the channels, once
}

func newSingleMode(single bool) *singleMode {
	r := &singleMode{singleEnded: make(chan struct{}), firstHeartbeat: make(chan struct{})}
	r.end, r.beat = sync.OnceFunc(func() { close(r.singleEnded) }), sync.OnceFunc(func() { close(r.firstHeartbeat) })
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

// IsSingleGateway reports whether the mesh is in single-gateway mode, which implies that no peer was ever linked. Before the
// first link starts, Config.Heartbeat is called with IsSingleGateway false.
func (m *Mesh) IsSingleGateway() bool {
	select {
	case <-m.singleMode.singleEnded:
		return false
	default:
		return true
	}
}
