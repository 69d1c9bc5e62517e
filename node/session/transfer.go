package session

import (
	"context"
	"errors"
	"math"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

const (
	kindTransfer    mesh.Method[transferRequest, []bool] = "handover" // an RPC with a transferRequest; the reply has a bool for each accepted export
	kindMinCounters mesh.Message[[]byte]                 = "floors"   // a chunk of vpn.Floors
)

const (
	transferTimeout     = time.Second         // of one RPC
	maxTransferBytes    = mesh.MaxMessage / 2 // no export is added to an RPC beyond this size
	maxTransferSessions = 512                 // per RPC
)

// transferRequest carries sessions that the receiver should keep as copies or, if Final is set, take over now.
type transferRequest struct {
	Final   bool       `cbor:"1,keyasint,omitempty"` // the sender has stopped sending to the devices: take them over now
	Exports [][]byte   `cbor:"2,keyasint"`           // made by vpn.Gateway.Export
	Epochs  []uint64   `cbor:"3,keyasint,omitempty"` // if Final, one per export: the epoch of the sender's row, which may arrive later
	Routes  []rowRoute `cbor:"4,keyasint,omitempty"` // of the same rows
	Spread  bool       `cbor:"5,keyasint,omitempty"` // rebalancing, not a drain: the sender keeps other devices
	Flows   []byte     `cbor:"6,keyasint,omitempty"` // a chunk of vpn.Gateway.ExportFlows

	Stopping bool `cbor:"7,keyasint,omitempty"` // the sender is exiting, so it cannot be a proxy
}

// rowRoute is the route in a table row.
type rowRoute struct {
	Endpoint netip.AddrPort    `cbor:"1,keyasint"`
	Local    netip.Addr        `cbor:"2,keyasint"`
	Proxy    cluster.GatewayID `cbor:"3,keyasint"`
}

var errTransfer = errors.New("session transfer is out of bounds")

func (r *transferRequest) Valid() bool {
	n := len(r.Exports)
	return n > 0 && n <= maxTransferSessions && len(r.Routes) <= n &&
		(!r.Final || len(r.Epochs) == n) && !slices.Contains(r.Epochs, math.MaxUint64)
}

// requestTransfer sends sessions to a gateway and returns which of them it took.
func (m *Manager) requestTransfer(ctx context.Context, to cluster.GatewayID, r transferRequest) ([]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	taken, err := kindTransfer.Call(ctx, m.mesh, mesh.GatewayID(to), r)
	if err == nil && len(taken) != len(r.Exports) {
		return nil, errTransfer
	}
	return taken, err
}

// onTransfer imports the sessions that another gateway sends, and takes them over if the request is final.
func (m *Manager) onTransfer(_ context.Context, from mesh.GatewayID, r transferRequest) ([]bool, error) {
	if !m.Ready() || m.Has(Draining) {
		return nil, errors.New("does not accept devices now")
	}
	if r.Stopping {
		m.peers.noteStopping(cluster.GatewayID(from))
	}
	if err := m.engine.ImportFlows(r.Flows); err != nil {
		m.log.Debug("flows refused", "err", err)
	}
	taken := make([]bool, len(r.Exports))
	var sessions []placement.Session
	for i, e := range r.Exports {
		k, err := m.engine.Import(e)
		clear(e)
		if err != nil {
			m.log.Debug("session copy refused", "err", err)
			continue
		}
		if r.Final && !m.mayTransfer(cluster.GatewayID(from), k) {
			m.log.Debug("device belongs to another gateway", "device", k, "from", cluster.GatewayID(from))
			continue
		}
		taken[i] = true
		if r.Final {
			sessions = append(sessions, r.row(i, cluster.GatewayID(from), m.rowOf(k)))
		}
	}
	if r.Final {
		cause := api.MoveDrain
		if r.Spread {
			cause = api.MoveSpread
		}
		m.takeOver(sessions, cause)
	}
	return taken, nil
}

// mayTransfer reports whether a gateway may transfer a device to this one: no other gateway that is alive owns it.
func (m *Manager) mayTransfer(from cluster.GatewayID, k cluster.Key) bool {
	s, owned := m.table.Owner(k)
	return !owned || s.Owner == from || s.Owner != m.self && !m.peers.isAlive(s.Owner)
}

// row returns the sender's row for export i of a final request. known is the locally replicated row, which may be older.
func (r transferRequest) row(i int, from cluster.GatewayID, known placement.Session) placement.Session {
	known.Owner, known.Epoch = from, max(known.Epoch, r.Epochs[i])
	if i < len(r.Routes) && zoneless(r.Routes[i].Endpoint, r.Routes[i].Local) {
		known.Endpoint, known.Local, known.Proxy = r.Routes[i].Endpoint, r.Routes[i].Local, r.Routes[i].Proxy
	}
	return known
}
