package node

import (
	"fmt"
	"net"
	"net/netip"

	"gatemesh/mesh"
	"gatemesh/node/membership"
	"gatemesh/node/network"
	"gatemesh/vpn"
)

// newRules gives the engine its filter. The engine must not run yet.
func (n *Node) newRules(engine *vpn.Gateway, peers *mesh.Mesh) (*network.Rules, error) {
	host := func() (h network.OwnHost, err error) {
		h.Ports, h.Outside = []uint16{peers.Addrs().Local.Port()}, n.pool.outside()
		if _, port, err := membership.SplitPort(n.cfg.Admin); err == nil && n.cfg.Admin != "" {
			h.Ports = append(h.Ports, port)
		}
		h.Addresses, err = n.hostAddresses()
		return h, err
	}
	return network.NewRules(network.RulesConfig{Store: n.store, Self: n.self, SetFilter: engine.SetFilter, Host: host, Log: n.log})
}

// hostAddresses returns those of all interfaces, also of loopback and of bridges for containers.
func (n *Node) hostAddresses() (all []netip.Addr, err error) {
	if n.cfg.Bind != nil && n.cfg.Network != nil { // a test's network
		for _, p := range n.cfg.Network.Addrs() {
			all = append(all, p.Addr())
		}
		return all, nil
	}
	addresses, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list the host's addresses: %w", err)
	}
	for _, a := range addresses {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			all = append(all, p.Addr())
		}
	}
	return all, nil
}

// outside returns the parts of the pool that the host keeps for itself.
func (r *poolRouter) outside() []netip.Prefix {
	r.mu.Lock()
	defer r.mu.Unlock()
	return prefixesOf(r.plan.outside)
}
