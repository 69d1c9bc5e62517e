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

// probeFaults holds the reasons for [session.UplinkDown], which is set while either is non-empty.
type probeFaults struct {
	mu           sync.Mutex // guards the fields below, and serializes calls of SetFault
	uplink, path string
}

// setProbeFault sets one of the reasons in n.probeFaults; "" clears it.
func (n *Node) setProbeFault(reason *string, why string) {
	f := &n.probeFaults
	f.mu.Lock()
	defer f.mu.Unlock()
	*reason = why
	n.sessions.SetFault(session.UplinkDown, cmp.Or(f.uplink, f.path))
}

// newUplink creates the uplink monitor, which moves devices to other gateways while this gateway's probe fails.
func (n *Node) newUplink() *network.Uplink {
	return network.NewUplink(network.UplinkConfig{
		Self: n.self, Store: n.store, Probe: n.cfg.probeExit, Publish: n.events.Publish, Log: n.log,
		Away: func(why string) { n.setProbeFault(&n.probeFaults.uplink, why) },
	})
}

// newPaths creates the prober for the paths that device traffic takes.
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

// reportUplink implements [session.Config.Uplink]. A silenced gateway reports nothing, because it cannot take over devices.
func (n *Node) reportUplink() (uplink, paths []byte) {
	if n.membership.Silenced() {
		return nil, nil
	}
	return n.uplink.Heartbeat(), n.paths.Heartbeat()
}

// onPeerReport passes another gateway's heartbeat reports to the exit, uplink and path trackers.
func (n *Node) onPeerReport(e mesh.Event) {
	p := n.sessions.Peer(cluster.GatewayID(e.Member.ID))
	n.exits.OnPeer(e, p.Exit)
	n.uplink.OnPeer(e, p.Uplink, p.Serving && !p.Draining, p.Full)
	n.paths.OnPeer(e, p.Paths, p.Serving && !p.Draining, p.Full)
}
