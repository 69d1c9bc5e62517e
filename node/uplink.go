package node

import (
	"cmp"
	"sync"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/node/network"
	"gatemesh/node/session"
	"gatemesh/vpn"
	"gatemesh/vpn/tun"
)

// probeFaults has the reasons for [session.UplinkDown], which holds while there is any.
type probeFaults struct {
	mu           sync.Mutex // guards the fields below, and orders the changes of the condition
	uplink, path string
}

// setProbeFault sets one of the reasons in n.probeFaults; "" ends it.
func (n *Node) setProbeFault(reason *string, why string) {
	f := &n.probeFaults
	f.mu.Lock()
	defer f.mu.Unlock()
	*reason = why
	n.sessions.SetFault(session.UplinkDown, cmp.Or(f.uplink, f.path))
}

// newUplink builds what hands the devices over while the gateway's probe fails.
func (n *Node) newUplink() *network.Uplink {
	return network.NewUplink(network.UplinkConfig{
		Self: n.self, Store: n.store, Probe: n.cfg.probeExit, Publish: n.events.Publish, Log: n.log,
		Away: func(why string) { n.setProbeFault(&n.probeFaults.uplink, why) },
	})
}

// newPaths builds what probes the ways that the packets of devices take.
func (n *Node) newPaths(engine *vpn.Gateway, plane *dataplane) *network.Paths {
	var host *loop.Host
	if plane.kernel.Load() != nil {
		host = loop.WatchHost()
		n.onClose("paths", func() error { host.Close(); return nil })
	}
	return network.NewPaths(network.PathsConfig{
		Self: n.self, Store: n.store, Engine: engine, MTU: plane.mtu, Log: n.log,
		HostChanged: host.Changed, Ping: n.cfg.probeExit,
		Away: func(why string) { n.setProbeFault(&n.probeFaults.path, why) },
		Kernel: func() (network.PathKernel, tun.Host) {
			if k := plane.kernel.Load(); k != nil && !n.sessions.Has(session.DataplaneDown|session.HostBroken) {
				return k, k.Host()
			}
			return nil, tun.Host{}
		},
	})
}

// reportUplink is [session.Config.Uplink]. A silenced gateway is no help to one whose probe fails.
func (n *Node) reportUplink() (uplink, paths []byte) {
	if n.membership.Silenced() {
		return nil, nil
	}
	return n.uplink.Heartbeat(), n.paths.Heartbeat()
}

// onPeerReport passes on what heartbeats say about the networks behind another gateway.
func (n *Node) onPeerReport(e mesh.Event) {
	p := n.sessions.Peer(cluster.GatewayID(e.Member.ID))
	n.exits.OnPeer(e, p.Exit)
	n.uplink.OnPeer(e, p.Uplink, p.Serving && !p.Draining, p.Full)
	n.paths.OnPeer(e, p.Paths, p.Serving && !p.Draining, p.Full)
}
