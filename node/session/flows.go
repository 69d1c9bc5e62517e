package session

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
)

// kindFlows is an RPC that carries a chunk from vpn.Gateway.ExportFlows. Only one per successor is in flight, so that the flows
// of a large branch do not congest a slow link.
const kindFlows mesh.Message[[]byte] = "flows"

const (
	flowChunk      = mesh.MaxMessage / 2
	finalFlowChunk = mesh.MaxMessage / 8 // leaves room for the exports in a transfer
)

// copyDueFlows starts copying the flows that have changed. busy holds the successors whose previous copy is still in flight.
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

// copyFlows sends a successor the flows that it lacks. It covers the given devices or, if none are given, all devices whose
// sessions were copied to it.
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

// lastFlows returns the flows of these devices that have changed since copyFlows, at most one chunk, or nil.
func (m *Manager) lastFlows(to successor, devices []cluster.Key) (first []byte) {
	_ = m.engine.ExportFlows(to.incarnation, finalFlowChunk, func(chunk []byte) error {
		if first != nil {
			return mesh.ErrTooLong // do not keep the devices waiting; each flow's next packet restores it
		}
		first = slices.Clone(chunk)
		return nil
	}, devices...)
	return first
}

func (m *Manager) onFlows(_ mesh.GatewayID, payload []byte) error {
	return m.engine.ImportFlows(payload)
}
