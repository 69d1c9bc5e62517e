package service

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/network/dns"
	"gatemesh/node/session/vip"
)

// infrastructure describes what devices depend on besides the gateway that serves them. Its methods are pure.
type infrastructure struct {
	gateways fileGateways
	networks []exitNetwork
	virtual  []vip.Status
	names    cluster.DNS
	members  []mesh.Member
}

// exitNetwork is a network with the state of its exits, in the order of Via.
type exitNetwork struct {
	cluster.Network
	exits []api.Exit
}

func (s *Service) infrastructure(r *Running) (infrastructure, error) {
	gateways, err1 := s.fileGateways()
	networks, err2 := s.store.Networks()
	names, err3 := s.store.DNS(nil)
	in := infrastructure{gateways: gateways, virtual: s.cfg.Virtual.All(), names: names, members: r.Mesh.Members()}
	for _, n := range networks {
		in.networks = append(in.networks, exitNetwork{n, r.Exits(n)})
	}
	return in, cmp.Or(err1, err2, err3)
}

// needs returns each part of the infrastructure with the gateways that provide it.
func (in infrastructure) needs() []need {
	return slices.Concat(in.networkNeeds(), in.resolverNeeds(), in.publicNameNeeds(), in.virtualNeeds(), in.relayNeeds())
}

// living returns the IDs of the live gateways that match.
func (in infrastructure) living(match func(fileGateway) bool) (nodes []cluster.GatewayID) {
	for _, g := range in.gateways {
		if g.alive && match(g) {
			nodes = append(nodes, g.Node)
		}
	}
	return nodes
}

// providers returns the exits that carry the network. An exit that has missed probes, or would masquerade a routed
// network, counts only if there is no healthy exit.
func (n exitNetwork) providers() []cluster.GatewayID {
	var healthy, used []cluster.GatewayID
	for i, e := range n.exits {
		if e.Rank > 0 {
			used = append(used, n.Via[i])
		}
		if e.Health == api.ExitHealthy || e.Health == api.ExitDraining {
			healthy = append(healthy, n.Via[i])
		}
	}
	if len(healthy) > 0 {
		return healthy
	}
	return used
}

// networkNeeds returns the exits of each network, and the next hop of a routed network that has no virtual address. The
// cluster cannot see the routes of a LAN, so any exit may be that next hop.
func (in infrastructure) networkNeeds() (all []need) {
	for _, n := range in.networks {
		providers := n.providers()
		all = append(all, need{
			subject: fmt.Sprintf("network %q", n.Name), providers: providers,
			hint: fmt.Sprintf("it needs working gateways on two hosts; see `gatemesh network show %s`", n.Name),
		})
		if !n.Routed || slices.ContainsFunc(n.Via, func(id cluster.GatewayID) bool { return in.hasVirtualNextHop(n, in.gateways.byNode(id)) }) {
			continue
		}
		for _, exit := range providers {
			all = append(all, need{
				subject: fmt.Sprintf("the route back from network %q", n.Name), providers: []cluster.GatewayID{exit}, uncertain: true,
				hint: "start its gateways with the same --virtual-address inside a named network, and make that address the LAN's next hop",
			})
		}
	}
	return all
}

// hasVirtualNextHop reports whether an exit has a virtual address that a routed network can use as its next hop. For an
// on-link network that is an address on the same link. For a network beyond a router it is an address inside any named
// network or on its link, which leaves out the address that devices on the internet connect to.
func (in infrastructure) hasVirtualNextHop(n exitNetwork, exit fileGateway) bool {
	linksOf := func(n exitNetwork) []netip.Prefix {
		return slices.DeleteFunc(slices.Clone(exit.Links), func(link netip.Prefix) bool { return !slices.ContainsFunc(n.Prefixes, link.Overlaps) })
	}
	inside := linksOf(n)
	if len(inside) == 0 {
		for _, other := range in.networks {
			if !slices.ContainsFunc(other.Prefixes, cluster.IsDefaultRoute) {
				inside = slices.Concat(inside, other.Prefixes, linksOf(other))
			}
		}
	}
	return slices.ContainsFunc(inside, func(p netip.Prefix) bool { return slices.ContainsFunc(exit.Virtual, p.Contains) })
}

// resolverNeeds returns a need for each domain whose resolvers all depend on gateways.
func (in infrastructure) resolverNeeds() (all []need) {
	if !in.names.Inside {
		return nil
	}
	providers, independent := map[string][]cluster.GatewayID{}, map[string]bool{}
	for _, r := range in.names.Resolvers {
		nodes, depends := in.providersOf(r.Addr.Addr())
		providers[r.Domain], independent[r.Domain] = append(providers[r.Domain], nodes...), independent[r.Domain] || !depends
	}
	for _, domain := range slices.Sorted(maps.Keys(providers)) {
		if !independent[domain] {
			all = append(all, need{
				subject: "every resolver for " + cmp.Or(domain, "devices"), providers: providers[domain],
				hint: "add a resolver on another host with `gatemesh dns set --resolvers`",
			})
		}
	}
	return all
}

// providersOf returns the live gateways that an address depends on: those whose host has the address, or else the exits of its
// network. depends is false if neither case applies.
func (in infrastructure) providersOf(a netip.Addr) (nodes []cluster.GatewayID, depends bool) {
	has := func(g fileGateway) bool {
		return slices.Contains(g.Further, a) || slices.ContainsFunc(g.Mesh, func(m netip.AddrPort) bool { return m.Addr() == a })
	}
	if !a.IsLoopback() && slices.ContainsFunc(in.gateways, has) {
		return in.living(has), true
	}
	for _, n := range in.networks {
		if slices.ContainsFunc(n.Routes, func(p netip.Prefix) bool { return p.Contains(a) }) {
			return n.providers(), true
		}
	}
	return nil, false
}

// publicNameNeeds returns the needs of the cluster's public name: its name servers, and the gateways that it can resolve to. It
// returns nil if no gateway runs with --dns, because the name is then served externally.
func (in infrastructure) publicNameNeeds() []need {
	answers := func(g fileGateway) bool { return g.DNS != "" }
	if in.names.PublicName == "" || !slices.ContainsFunc(in.gateways, answers) {
		return nil
	}
	return []need{{
		subject: "every name server of " + in.names.PublicName, providers: in.living(answers),
		hint: "start gateways on two hosts with `gatemesh up --dns ADDRESS:53`",
	}, {
		subject:   "every address of " + in.names.PublicName,
		providers: in.living(func(g fileGateway) bool { return dns.LeadsTo(in.names, g.Gateway) }),
		hint:      "`gatemesh dns show` says why the name does not resolve to the other gateways",
	}}
}

// virtualNeeds returns a need for each virtual address, including those that only dead gateways can hold.
func (in infrastructure) virtualNeeds() (all []need) {
	providers := map[netip.Addr][]cluster.GatewayID{}
	for _, g := range in.gateways {
		for _, a := range g.Virtual {
			providers[a] = nil
		}
	}
	for _, v := range in.virtual {
		providers[v.Addr] = slices.DeleteFunc(append(slices.Clone(v.Next), v.Holder), cluster.GatewayID.IsZero)
	}
	for _, a := range slices.SortedFunc(maps.Keys(providers), netip.Addr.Compare) {
		all = append(all, need{
			subject: "virtual address " + a.String(), providers: providers[a],
			hint: "start gateways on two hosts of that network with the same --virtual-address",
		})
	}
	return all
}

// relayNeeds returns a need for each relayed connection of this gateway. The needs are uncertain, because another gateway might
// be able to relay.
func (in infrastructure) relayNeeds() (all []need) {
	for _, m := range in.members {
		if relay := cluster.GatewayID(m.Relay); m.Linked && !relay.IsZero() {
			all = append(all, need{
				subject: "gateway " + in.gateways.byNode(cluster.GatewayID(m.ID)).Name, providers: []cluster.GatewayID{relay}, uncertain: true,
				hint: "let the gateways reach each other's mesh port without a relay; see `gatemesh doctor`",
			})
		}
	}
	return all
}

// defectOf returns the first problem that harms a gateway's devices without stopping it from accepting devices.
func defectOf(problems []api.Check) api.Check {
	for _, c := range problems {
		if c.Name == "firewall" || c.Name == "routes" || c.Name == "path" || c.Name == "dns" && c.Result == api.Fail {
			return c
		}
	}
	return api.Check{}
}
