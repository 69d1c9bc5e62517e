package node

import (
	"context"
	"fmt"
	"net"
	"net/netip"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/node/membership"
	"gatemesh/node/network"
	"gatemesh/node/session"
	"gatemesh/vpn"
	"gatemesh/vpn/tun"
)

// followNetworks creates the components that maintain the engine's routing state, and returns their Run methods. The mesh must
// not be running yet.
func (n *Node) followNetworks(engine *vpn.Gateway, peers *mesh.Mesh) []func(context.Context) error {
	owners := network.NewOwners(network.OwnersConfig{
		Self: n.self, Table: n.sessions.Table(), Lookup: n.sessions.Lookup, Set: engine.SetOwners,
	})
	runOwners := func(ctx context.Context) error {
		loop.Wait(ctx, peers.SingleGatewayEnded(), nil) // a single gateway owns all devices
		n.store.Subscribe(owners.OnChange)
		return owners.Run(ctx)
	}
	n.trunks = network.NewTrunks(network.TrunksConfig{
		Self: n.self, Store: n.store, Engine: engine, Mesh: peers, Log: n.log, Resolve: n.cfg.Resolve, Routable: owners.SetRoutable,
		Report: func(id cluster.GatewayID) (uint16, uint64) {
			p := n.sessions.Peer(id)
			return p.Port, p.Incarnation
		},
	})
	return []func(context.Context) error{runOwners, n.trunks.Run, n.exits.Run, n.uplink.Run, n.paths.Run, n.host.Run}
}

// reportExit implements [session.Config.Exit]. A fenced gateway stays usable as an exit: a fence lasts seconds at most, which
// disturbs flows less than a change of exit.
func (n *Node) reportExit(fenced bool) []byte {
	fitness := network.Fit
	switch {
	case n.membership.Silenced() || n.sessions.Has(session.DataplaneLost|session.HostBroken|session.Isolated):
		fitness = network.Unfit
	case fenced || n.sessions.Has(session.Starting|session.DataplaneDown|session.Draining|session.Stopping|session.UplinkDown):
		fitness = network.Reluctant
	}
	return n.exits.Heartbeat(fitness, n.sessions.Has(session.UplinkDown))
}

// newRules installs the packet filter in the engine, which must not be running yet.
func (n *Node) newRules(engine *vpn.Gateway, peers *mesh.Mesh) (*network.Rules, error) {
	addresses := n.hostAddresses()
	host := func() (network.OwnHost, error) {
		h, err := addresses()
		h.Ports, h.Outside = []uint16{peers.Addrs().Local.Port()}, n.pool.outside()
		if _, port, err := membership.SplitPort(n.cfg.Admin); err == nil && n.cfg.Admin != "" {
			h.Ports = append(h.Ports, port)
		}
		if port := n.cfg.healthPort(); port != 0 {
			h.Ports = append(h.Ports, port)
		}
		return h, err
	}
	return network.NewRules(network.RulesConfig{Store: n.store, Self: n.self, SetFilter: engine.SetFilter, Host: host, Log: n.log})
}

// hostAddresses returns a function that caches readAddresses until the host's network changes. It is not safe for concurrent
// use.
func (n *Node) hostAddresses() func() (network.OwnHost, error) {
	if n.cfg.Bind != nil { // simulated network in tests
		return n.readAddresses
	}
	host := loop.WatchHost()
	n.onClose("host", func() error { host.Close(); return nil })
	var known network.OwnHost
	return func() (_ network.OwnHost, err error) {
		if host.Changed() || known.Addresses == nil {
			known, err = n.readAddresses()
		}
		return known, err
	}
}

// readAddresses returns the addresses and on-link prefixes of all interfaces, including loopback and container bridges.
func (n *Node) readAddresses() (network.OwnHost, error) {
	if n.cfg.Bind != nil && n.cfg.Network != nil { // simulated network in tests
		return network.HostWith(n.cfg.Network.Addrs(), nil), nil
	}
	addresses, err := net.InterfaceAddrs()
	if err != nil {
		return network.OwnHost{}, fmt.Errorf("list the host's addresses: %w", err)
	}
	routes, err := tun.OnLinkRoutes()
	if err != nil {
		return network.OwnHost{}, err
	}
	var all []netip.Prefix
	for _, a := range addresses {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			all = append(all, p)
		}
	}
	return network.HostWith(all, routes), nil
}

// outside returns the parts of the pool that are excluded from the tunnel because the host uses them.
func (r *poolRouter) outside() []netip.Prefix {
	r.mu.Lock()
	defer r.mu.Unlock()
	return prefixesOf(r.plan.outside)
}
