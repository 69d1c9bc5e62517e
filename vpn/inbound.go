package vpn

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/vpn/filter"
)

// An inbound flow is a flow that a host in a network has opened. Unless the network is routed, its replies must leave
// at a gateway whose host tracks the flow, because any other host would masquerade them. So the flow is pinned to the
// gateway at which its packets come in. It moves to another exit in two cases:
//
//   - Its packets begin to come in at that exit, as after a virtual address has moved.
//   - Its exit has failed, and another gateway holds that exit's virtual address. The network's host may send nothing
//     until it hears from the device, like the viewer of a screen.
//
// The new exit's host either does not know the flow, or has stale sequence numbers from an earlier time. So the pin
// moves only after Config.Track has prepared that host. If that fails, the flow's next packet asks again.

const (
	// relayTime is how long after a device has arrived its former gateway may still pass packets on. Those packets come
	// in elsewhere.
	relayTime = 3 * time.Second

	// MaxTracked is the greatest number of flows in one call of a TrackFunc.
	MaxTracked = 256

	maxMoves     = 16 * MaxTracked // flows that wait to move
	trackTimeout = time.Second
	movePause    = 20 * time.Millisecond // between two rounds
)

// InboundFlow is a TCP connection or UDP flow that a host in a network has opened to a device.
type InboundFlow struct {
	Protocol       uint8 // as in package filter
	Remote, Device netip.AddrPort
}

// TrackFunc makes the host of an exit forward the packets of flows in both directions, without translating them. It may
// block until ctx ends.
type TrackFunc func(ctx context.Context, exit PartnerID, flows []InboundFlow) error

// pinInbound pins an inbound flow to the gateway at which a packet has come in: the far end of a trunk, or else this
// gateway.
func (e *Engine) pinInbound(to *peer, by *trunk, p *filter.Packet, now time.Duration) {
	t := e.routes.exits.Load()
	if t.networkOf(p.Src).mode == Routed {
		return
	}
	pin := filter.Pin{Exit: t.elsewhere.exits[0].name, Inbound: true}
	if by != nil {
		pin.Exit = filter.ExitOf(by.id)
	}
	if was := to.flows.PinOf(p, filter.ToDevice, now); was.Exit != 0 && was.Exit != pin.Exit && !p.Starts() {
		ex := t.pinned(&t.elsewhere, was.Exit)
		if by != nil && ex.state != ExitLost && ex.heir != pin.Exit &&
			now-time.Duration(to.arrived.Load()) < relayTime {
			return
		}
		// the host has just learned any other flow
		if c, ok := filter.ConnectionOf(p, filter.ToDevice); ok && c.Protocol == filter.TCP {
			e.moves.request(to, c, pin.Exit)
			return
		}
	}
	to.flows.Pin(p, filter.ToDevice, pin, now)
}

// moveToHeir requests the move of a device's inbound flow from its exit ex, which has failed, and reports whether the
// flow can move. The heir must reach the network n. A flow of the exit's own host, from the inner address, cannot move.
func (e *Engine) moveToHeir(f *policy, n *network, from *peer, p *filter.Packet, ex exit) bool {
	c, ok := filter.ConnectionOf(p, filter.FromDevice)
	if !ok || ex.heir == 0 || (c.Protocol != filter.TCP && c.Protocol != filter.UDP) || f.IsInner(p.Dst) {
		return false
	}
	if n.isDeclared() && !slices.ContainsFunc(n.exits, func(x exit) bool { return x.name == ex.heir }) {
		return false
	}
	e.moves.request(from, c, ex.heir)
	return true
}

// inboundMoves holds the requests to runMoves.
type inboundMoves struct {
	wake chan struct{} // capacity 1: there is a request

	mu      sync.Mutex // guards the field below; lock order: last
	pending map[deviceConnection]filter.Exit
}

// request asks for the move of an inbound flow, whose pin is ignored. It does not block.
func (m *inboundMoves) request(p *peer, c filter.Connection, to filter.Exit) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.pending == nil {
		m.pending = map[deviceConnection]filter.Exit{}
	}
	if len(m.pending) < maxMoves {
		m.pending[deviceConnection{p, c}] = to
	}
	wake(m.wake)
}

// take removes the requests, and returns them by their new exits.
func (m *inboundMoves) take() map[filter.Exit][]deviceConnection {
	m.mu.Lock()
	pending := m.pending
	m.pending = nil
	m.mu.Unlock()
	byExit := map[filter.Exit][]deviceConnection{}
	for c, to := range pending {
		byExit[to] = append(byExit[to], c)
	}
	return byExit
}

// runMoves moves inbound flows to other exits, until ctx ends.
func (e *Engine) runMoves(ctx context.Context) error {
	for loop.Wait(ctx, e.moves.wake, nil) {
		for to, all := range e.moves.take() {
			e.moveInbound(ctx, to, all)
		}
		if loop.Sleep(ctx, movePause) != nil {
			break
		}
	}
	return nil
}

// moveInbound prepares an exit for flows, and pins them there.
func (e *Engine) moveInbound(ctx context.Context, to filter.Exit, all []deviceConnection) {
	ctx, cancel := context.WithTimeout(ctx, trackTimeout)
	defer cancel()
	t := e.routes.exits.Load()
	ex := t.pinned(&t.elsewhere, to)
	if !ex.state.carries() {
		return
	}
	for batch := range slices.Chunk(all, MaxTracked) {
		if err := e.track(ctx, ex.id, batch); err != nil {
			e.cfg.Log.Debug("move inbound flows", "flows", len(batch), "error", err)
			e.abandonInbound(batch)
			continue
		}
		for _, c := range batch {
			c.Pin = filter.Pin{Exit: to, Inbound: true}
			c.peer.flows.Repin(c.Connection, e.now())
			e.dueFlows.note(c.peer)
		}
	}
}

func (e *Engine) track(ctx context.Context, exit PartnerID, all []deviceConnection) error {
	if e.cfg.Track == nil {
		return nil
	}
	flows := make([]InboundFlow, len(all))
	for i, c := range all {
		flows[i] = InboundFlow{Protocol: c.Protocol, Remote: c.Remote, Device: c.Device}
	}
	return e.cfg.Track(ctx, exit, flows)
}

// abandonInbound gives up those of the flows that could not move whose exit is lost. They then end like any flow of a
// lost exit, instead of hanging.
func (e *Engine) abandonInbound(all []deviceConnection) {
	t := e.routes.exits.Load()
	now := e.now()
	for _, c := range all {
		p := c.Packet()
		if pin := c.peer.flows.PinOf(&p, filter.FromDevice, now); t.pinned(&t.elsewhere, pin.Exit).state == ExitLost {
			c.Pin = filter.Pin{Exit: pin.Exit}
			c.peer.flows.Repin(c.Connection, now)
		}
	}
}
