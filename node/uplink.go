package node

import (
	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/network"
	"gatemesh/node/session"
)

// newUplink builds what hands the devices over while the gateway's probe fails.
func (n *Node) newUplink() *network.Uplink {
	return network.NewUplink(network.UplinkConfig{
		Self: n.self, Store: n.store, Probe: n.cfg.probeExit, Publish: n.events.Publish, Log: n.log,
		Away: func(why string) { n.sessions.SetFault(session.UplinkDown, why) },
	})
}

// reportUplink is [session.Config.Uplink]. A silenced gateway is no help to one whose probe fails.
func (n *Node) reportUplink() []byte {
	if n.membership.Silenced() {
		return nil
	}
	return n.uplink.Heartbeat()
}

// onPeerReport passes on what heartbeats say about the networks behind another gateway.
func (n *Node) onPeerReport(e mesh.Event) {
	p := n.sessions.Peer(cluster.Node(e.Member.ID))
	n.exits.OnPeer(e, p.Exit)
	n.uplink.OnPeer(e, p.Uplink, p.Serving && !p.Draining, p.Full)
}
