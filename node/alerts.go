package node

import (
	"path/filepath"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/node/membership/datadir"
	"gatemesh/node/monitor/alert"
	"gatemesh/node/monitor/alert/notify"
)

// alertsFile is in the store's directory, so that it is removed with the store when the gateway leaves its cluster.
const alertsFile = "alerts"

// newAlerts creates the alert manager. The mesh must not be running yet.
func (n *Node) newAlerts(joined membership.Cluster, peers *mesh.Mesh) *alert.Manager {
	m := alert.New(alert.Config{
		Self: n.self, Cluster: membership.ClusterName(joined.ID), Store: n.store, Now: n.cfg.Now, Log: n.log,
		File: filepath.Join(n.cfg.Data, datadir.StoreDir, alertsFile),
		Mesh: peers, Send: notify.Sender{Dial: n.cfg.DialAlerts, Outbound: n.cfg.outbound()}.Send, Publish: n.events.Publish,
		Look: n.service.AlertChecks, Silenced: n.membership.Silenced,
		Moves: func(names map[cluster.GatewayID]string) []api.Move {
			return n.sessions.Moves(func(id cluster.GatewayID) string { return names[id] })
		},
	})
	alert.Kind.Handle(peers, m.OnCall)
	return m
}
