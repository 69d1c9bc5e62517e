package session

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core"
)

const (
	maxTransferBytes    = mesh.MaxMessage / 2 // no export is added to an RPC beyond this size
	maxTransferSessions = 512                 // maximum number of sessions per RPC
)

// transferRequest carries sessions that the receiver should keep as copies or, if Final is set, take over now.
type transferRequest struct {
	// the sender has stopped sending to the devices: take them over now
	Final   bool     `cbor:"1,keyasint,omitempty"`
	Exports [][]byte `cbor:"2,keyasint"` // made by vpn.Engine.Export
	// if Final, the term of the sender's row for each export; the row itself may arrive later
	Terms  []uint64   `cbor:"3,keyasint,omitempty"`
	Routes []rowRoute `cbor:"4,keyasint,omitempty"` // the route in the sender's row for each export
	Spread bool       `cbor:"5,keyasint,omitempty"` // rebalancing, not a drain: the sender keeps other devices
	Flows  []byte     `cbor:"6,keyasint,omitempty"` // a chunk of vpn.Engine.ExportFlows

	Stopping bool `cbor:"7,keyasint,omitempty"` // see peers.Report
}

var errTransfer = errors.New("session transfer is out of bounds")

func (r *transferRequest) Valid() bool {
	n := len(r.Exports)
	return n > 0 && n <= maxTransferSessions && len(r.Routes) <= n &&
		(!r.Final || len(r.Terms) == n) && !slices.Contains(r.Terms, math.MaxUint64)
}

// requestTransfer sends sessions to a gateway and returns which of them it took. It erases the exports, because no
// export may be sent twice, even after an error; see docs/design/failover.md.
func requestTransfer(ctx context.Context, c mesh.Caller, to gateway.ID, r transferRequest) ([]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, core.TransferTimeout)
	defer cancel()
	taken, err := kindTransfer.Call(ctx, c, to, r)
	for _, export := range r.Exports {
		clear(export)
	}
	if err == nil && len(taken) != len(r.Exports) {
		return nil, errTransfer
	}
	return taken, err
}

// copySessions sends standby copies, and returns the devices whose copies the successor has taken. It stops at the
// first failed RPC.
func (m *Manager) copySessions(ctx context.Context, e core.Copy) (copied []model.Key) {
	for keys := e.Devices; len(keys) > 0; {
		var batch []model.Key
		var exports [][]byte
		for size := 0; len(keys) > 0 && size < maxTransferBytes && len(batch) < maxTransferSessions; keys = keys[1:] {
			if b, err := m.engine.Export(keys[0], e.To.Incarnation, false); err == nil {
				batch = append(batch, keys[0])
				exports = append(exports, b)
				size += len(b)
			}
		}
		if len(batch) == 0 {
			break
		}
		taken, err := requestTransfer(ctx, m.mesh, e.To.Node, transferRequest{Exports: exports})
		if err != nil {
			m.log.Debug("session keys not copied to the successor",
				"successor", e.To.Node, "devices", len(batch), "err", err)
			break
		}
		copied = appendTaken(copied, batch, taken)
	}
	return copied
}

func appendTaken(to, batch []model.Key, taken []bool) []model.Key {
	for i, ok := range taken {
		if ok {
			to = append(to, batch[i])
		}
	}
	return to
}

// startTransfer stops sending to the devices and exports their sessions, and leaves the RPC to a job. m.mu is held.
func (m *Manager) startTransfer(e core.Transfer) (skipped core.NotExported) {
	request := transferRequest{Final: true, Spread: e.Spread, Stopping: m.Has(closing)}
	var paused []model.Key
	for _, s := range e.Sessions {
		// must come first, because the engine diverts packets as soon as the session is exported
		m.forwarder.hold(s.Device)
		b, err := m.engine.Export(s.Device, e.To.Incarnation, true)
		if err != nil {
			skipped = append(skipped, s.Device)
			continue
		}
		paused = append(paused, s.Device)
		request.Exports = append(request.Exports, b)
		request.Terms = append(request.Terms, s.Term)
		request.Routes = append(request.Routes, rowRouteOf(s.Route))
	}
	m.startJob(func(ctx context.Context) { m.step(m.finishTransfer(ctx, e.To, paused, request)) })
	return skipped
}

func (m *Manager) finishTransfer(
	ctx context.Context, to core.Successor, paused []model.Key, request transferRequest,
) core.TransferEnded {
	if len(paused) == 0 {
		return core.TransferEnded{To: to.Node}
	}
	request.Flows = m.lastFlows(to, paused)
	m.flushProxies(request.Routes)
	taken, err := requestTransfer(ctx, m.mesh, to.Node, request)
	if err != nil {
		m.log.Warn("successor did not take the devices", "successor", to.Node, "devices", len(paused), "err", err)
		return core.TransferEnded{To: to.Node, Failed: true}
	}
	return core.TransferEnded{To: to.Node, Taken: appendTaken(nil, paused, taken)}
}

// flushProxies waits until the last messages to paused devices have passed through their proxies. If the successor's
// messages arrived first, their higher counters would make the device reject this gateway's messages as replays.
func (m *Manager) flushProxies(routes []rowRoute) {
	flushed := map[gateway.ID]bool{}
	for _, r := range routes {
		if !flushed[r.Proxy] && m.peers.Of(r.Proxy).Alive() {
			flushed[r.Proxy] = true
			m.engine.Flush(r.Proxy)
		}
	}
}

// onTransfer imports the sessions that another gateway sends, and takes them over if the request is final.
func (m *Manager) onTransfer(_ context.Context, from gateway.ID, r transferRequest) ([]bool, error) {
	if !m.Ready() || m.Has(Draining) {
		return nil, errors.New("does not accept devices now")
	}
	if r.Stopping {
		m.peers.Apply(peers.Stopping{ID: from})
	}
	if err := m.engine.ImportFlows(r.Flows); err != nil {
		m.log.Debug("flows refused", "err", err)
	}
	taken, at := make([]bool, len(r.Exports)), map[model.Key]int{}
	handover := core.Handover{Sender: from, Spread: r.Spread}
	for i, e := range r.Exports {
		k, err := m.engine.Import(e)
		clear(e)
		if err != nil {
			m.log.Debug("session copy refused", "err", err)
			continue
		}
		taken[i] = true
		if r.Final {
			at[k] = i
			handover.Sessions = append(handover.Sessions, r.session(i, k))
		}
	}
	if r.Final {
		refused, _ := m.step(handover).(core.Refused)
		for _, k := range refused {
			m.log.Debug("device belongs to another gateway", "device", k, "from", from)
			taken[at[k]] = false
		}
	}
	return taken, nil
}

// session returns the sender's row for export i of a final request, which belongs to device k.
func (r *transferRequest) session(i int, k model.Key) core.TransferredSession {
	s := core.TransferredSession{Device: k, Term: r.Terms[i]}
	if i < len(r.Routes) {
		s.Route = r.Routes[i].route()
	}
	return s
}

const (
	minCounterInterval = time.Second
	minCounterChunk    = mesh.MaxMessage - 1<<10
)

// counterLoop sends each successor the current minimum message counters. The successor must reject messages with lower
// counters as replays.
func (m *Manager) counterLoop(ctx context.Context) error {
	for range loop.Receive(ctx, time.Tick(minCounterInterval)) {
		for _, to := range core.Successors(m.peers.View()) {
			m.engine.MinCounters(to.Incarnation, minCounterChunk, func(chunk []byte) {
				if err := kindMinCounters.Send(m.mesh, to.Node, chunk); err != nil {
					// the next copy includes them
					m.log.Debug("counters not sent to the successor", "successor", to.Node, "err", err)
				}
			})
		}
	}
	return nil
}

const (
	flowChunk      = mesh.MaxMessage / 2
	finalFlowChunk = mesh.MaxMessage / 8 // leaves room for the exports in a transfer
)

// The pause between two rounds of flow copies. A connection that is younger than the pause may not survive a crash of
// its serving gateway. The pause grows with the number of successors, which bounds the rate of calls in a large
// cluster.
const (
	minFlowPause     = 100 * time.Millisecond
	maxFlowPause     = time.Second
	flowPausePerCall = 20 * time.Millisecond
)

// flowLoop copies the flows that have changed to the successors. It sleeps while no flow changes. Only one RPC per
// successor is in flight, so that the flows of a large branch do not congest a slow link.
func (m *Manager) flowLoop(ctx context.Context) error {
	var calls errgroup.Group // no error is returned
	defer func() { _ = calls.Wait() }()
	var inFlight sync.Map
	for {
		due := 0
		for _, to := range core.Successors(m.peers.View()) {
			if !m.engine.FlowsDue(to.Incarnation) {
				continue
			}
			due++
			if _, busy := inFlight.LoadOrStore(to.Node, true); !busy {
				calls.Go(func() error {
					defer inFlight.Delete(to.Node)
					m.copyFlows(ctx, to)
					return nil
				})
			}
		}
		if loop.Sleep(ctx, min(max(time.Duration(due)*flowPausePerCall, minFlowPause), maxFlowPause)) != nil {
			return nil
		}
		if due == 0 {
			select {
			case <-ctx.Done():
			case <-m.engine.FlowsChanged():
			case <-m.newSuccessors:
			}
		}
	}
}

// copyFlows sends a successor the flows that it lacks. It covers the given devices or, if none are given, all devices
// whose sessions were copied to it.
func (m *Manager) copyFlows(ctx context.Context, to core.Successor, devices ...model.Key) {
	err := m.engine.ExportFlows(to.Incarnation, flowChunk, func(chunk []byte) error {
		ctx, cancel := context.WithTimeout(ctx, core.TransferTimeout)
		defer cancel()
		return kindFlows.Call(ctx, m.mesh, to.Node, chunk)
	}, devices...)
	if err != nil {
		// the flows remain due and are retried
		m.log.Debug("flows not copied to the successor", "successor", to.Node, "err", err)
	}
}

// lastFlows returns at most one chunk with the devices' flows that have changed since copyFlows. It returns nil if
// there are none.
func (m *Manager) lastFlows(to core.Successor, devices []model.Key) (first []byte) {
	_ = m.engine.ExportFlows(to.Incarnation, finalFlowChunk, func(chunk []byte) error {
		if first != nil {
			// one chunk only, as the devices are paused; a lost flow returns with its next packet
			return mesh.ErrTooLong
		}
		first = slices.Clone(chunk)
		return nil
	}, devices...)
	return first
}
