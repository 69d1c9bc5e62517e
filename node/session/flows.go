package session

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
)

// kindFlows is a call with a chunk of vpn.Gateway.ExportFlows. One at a time is under way to a successor, so that the
// flows of a large branch do not crowd a slow link.
const kindFlows mesh.Message[[]byte] = "flows"

const (
	flowChunk      = mesh.MaxMessage / 2
	finalFlowChunk = mesh.MaxMessage / 8 // beside the exports of a transfer
)

// copyDueFlows starts to copy the flows that have changed. busy has the successors that have not answered the last round.
func (m *Manager) copyDueFlows(ctx context.Context, busy *sync.Map, calls *errgroup.Group) {
	for _, to := range m.peers.successorCandidates() {
		if !m.engine.FlowsDue(to.incarnation) {
			continue
		}
		if _, is := busy.LoadOrStore(to.Node, true); !is {
			calls.Go(func() error {
				defer busy.Delete(to.Node)
				m.copyFlows(ctx, to)
				return nil
			})
		}
	}
}

// copyFlows sends a successor the flows that it lacks: of these devices, or of all that it has a copy of.
func (m *Manager) copyFlows(ctx context.Context, to successor, devices ...cluster.Key) {
	err := m.engine.ExportFlows(to.incarnation, flowChunk, func(chunk []byte) error {
		ctx, cancel := context.WithTimeout(ctx, transferTimeout)
		defer cancel()
		return kindFlows.Call(ctx, m.mesh, mesh.GatewayID(to.Node), chunk)
	}, devices...)
	if err != nil {
		m.log.Debug("flows not copied to the successor", "successor", to.Node, "err", err) // they stay due
	}
}

// lastFlows returns what has changed since copyFlows, for the transfer of these devices; nil: nothing.
func (m *Manager) lastFlows(to successor, devices []cluster.Key) (first []byte) {
	_ = m.engine.ExportFlows(to.incarnation, finalFlowChunk, func(chunk []byte) error {
		if first != nil {
			return mesh.ErrTooLong // the devices are waiting: the next packet of each flow makes up for it
		}
		first = slices.Clone(chunk)
		return nil
	}, devices...)
	return first
}

func (m *Manager) onFlows(_ mesh.GatewayID, payload []byte) error {
	return m.engine.ImportFlows(payload)
}
