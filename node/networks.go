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

// followNetworks builds the parts that tell the engine where packets go and which may pass, and returns their Run methods. The
// mesh does not run yet.
func (n *Node) followNetworks(engine *vpn.Gateway, peers *mesh.Mesh) []func(context.Context) error {
	owners := network.NewOwners(network.OwnersConfig{
		Self: n.self, Table: n.sessions.Table(), Lookup: n.sessions.Lookup, Set: engine.SetOwners,
	})
	runOwners := func(ctx context.Context) error {
		loop.Wait(ctx, peers.Awake(), nil) // a single gateway owns all devices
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

// reportExit is [session.Config.Exit]. A fence lasts seconds at most, which flows survive better than another exit.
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

// newRules gives the engine its filter. The engine must not run yet.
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

// hostAddresses returns a function for one goroutine at a time, which calls readAddresses only after a change of the host.
func (n *Node) hostAddresses() func() (network.OwnHost, error) {
	if n.cfg.Bind != nil { // a test's network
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

// readAddresses returns the addresses and on-link prefixes of all interfaces, also of loopback and of bridges for containers.
func (n *Node) readAddresses() (network.OwnHost, error) {
	if n.cfg.Bind != nil && n.cfg.Network != nil { // a test's network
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

// outside returns the parts of the pool that the host keeps for itself.
func (r *poolRouter) outside() []netip.Prefix {
	r.mu.Lock()
	defer r.mu.Unlock()
	return prefixesOf(r.plan.outside)
}
