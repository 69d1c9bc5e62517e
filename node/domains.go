package node

import (
	"net/netip"
	"runtime/debug"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/network/dns"
	"gatemesh/node/internal/network/synthetic"
	"gatemesh/vpn/netstack"
)

// newDomainExit creates the exit of the domain networks. It gets packets only when the engine runs, and the name server
// exists by then.
func (n *Node) newDomainExit(s *startup) *synthetic.Exit {
	permits := func(address, server netip.Addr) bool {
		name, _ := n.store.SyntheticName(address)
		return s.dns.PermitsServer(name, address, server)
	}
	return synthetic.NewExit(func() (*netstack.Stack, error) {
		stack, err := netstack.New(netstack.Config{
			MTU:     s.setup.mtu,
			Resolve: s.dns.Servers,
			Permits: permits,
			Dial:    n.cfg.DialServers,
			Branch:  n.store.BranchID,
			Memory:  debug.SetMemoryLimit(-1) / 2, // the data plane may have a stack too
			Log:     n.log.With("component", "domains"),
		})
		if err != nil {
			n.log.Debug("cannot open the exit of the domain networks", "err", err) // each packet tries again
			return nil, err
		}
		stack.ReportTranslations(n.plane.translated)
		return stack, nil
	})
}

// newAllocator creates the allocator of synthetic addresses. The mesh must not be running yet.
func (n *Node) newAllocator(peers *mesh.Mesh) *synthetic.Allocator {
	return synthetic.NewAllocator(synthetic.Config{
		Self:     n.self,
		Store:    n.store,
		Mesh:     peers,
		Replicas: n.replicas,
		Live:     n.liveGateways,
		Domains:  func() model.DomainTable { return n.rules.Latest().Domains },
		InUse:    n.plane.domains.InUse,
		Log:      n.log.With("component", "domains"),
	})
}

// liveGateways implements [synthetic.Config.Live].
func (n *Node) liveGateways() (others []gateway.ID) {
	for _, l := range n.sessions.Loads() {
		if l.Node != n.self {
			others = append(others, l.Node)
		}
	}
	return others
}

// domainConfig returns dns.Config.Domains.
func (n *Node) domainConfig() *dns.DomainConfig {
	return &dns.DomainConfig{
		Rules:     func() dns.DomainRules { return n.rules.Latest() },
		Addresses: n.allocator,
		Routes:    n.routesPrefix,
	}
}
