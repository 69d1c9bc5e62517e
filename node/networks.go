package node

import (
	"context"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/network"
	"gatemesh/node/session"
	"gatemesh/vpn"
)

// followNetworks builds the parts that tell the engine where packets go and which may pass, and returns their Run methods. The
// mesh does not run yet.
func (n *Node) followNetworks(engine *vpn.Gateway, peers *mesh.Mesh) (runs []func(context.Context) error) {
	owners := network.NewOwners(network.OwnersConfig{
		Self: n.self, Table: n.sessions.Table(), Lookup: n.sessions.Lookup, Set: engine.SetOwners,
	})
	n.store.Subscribe(owners.OnChange)
	n.trunks = network.NewTrunks(network.TrunksConfig{
		Self: n.self, Store: n.store, Engine: engine, Mesh: peers, Log: n.log, Resolve: n.cfg.Resolve, Routable: owners.SetRoutable,
		Report: func(id cluster.Node) (uint16, uint64) {
			p := n.sessions.Peer(id)
			return p.Port, p.Incarnation
		},
	})
	runs = append(runs, owners.Run, n.trunks.Run, n.exits.Run, n.host.Run)
	return runs
}

// reportExit is [session.Config.Exit]. A fence lasts seconds at most, which flows survive better than another exit.
func (n *Node) reportExit(fenced bool) []byte {
	fitness := network.Fit
	switch {
	case n.membership.Silenced() || n.sessions.Has(session.DataplaneLost|session.HostBroken|session.Isolated):
		fitness = network.Unfit
	case fenced || n.sessions.Has(session.Starting|session.DataplaneDown|session.Draining|session.Stopping):
		fitness = network.Reluctant
	}
	return n.exits.Heartbeat(fitness)
}
