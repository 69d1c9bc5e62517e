package network

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/vpn"
)

// candidate is a gateway that offers a network, as this gateway sees it.
type candidate struct {
	node         cluster.GatewayID
	alive        bool
	fitness      Fitness
	reachability reachability
	distance     int // 0: this gateway, 1: at its site, 2: elsewhere
	rtt          time.Duration
	mesh         []netip.AddrPort

	masquerades bool // the network is routed, but the gateway now runs in userspace and so masquerades
}

// orderExits returns the candidates that may carry flows, best first. A candidate whose probe fails is dropped only if another's
// probe succeeds: if all fail, the probe target may be down rather than the network.
func orderExits(all []candidate) []candidate {
	exits := slices.DeleteFunc(slices.Clone(all), func(c candidate) bool { return c.fitness == Unfit })
	if slices.ContainsFunc(exits, func(c candidate) bool { return c.reachability == reached }) {
		exits = slices.DeleteFunc(exits, func(c candidate) bool { return c.reachability == unreached })
	}
	slices.SortFunc(exits, func(a, b candidate) int {
		return cmp.Or(
			cmp.Compare(a.reachability, b.reachability), -cmp.Compare(a.willing(), b.willing()),
			cmp.Compare(a.distance, b.distance), cmp.Compare(a.rtt, b.rtt), bytes.Compare(a.node[:], b.node[:]),
		)
	})
	return exits
}

func (c candidate) willing() Fitness {
	if c.masquerades {
		return Reluctant
	}
	return c.fitness
}

func (c candidate) health() string {
	switch {
	case !c.alive:
		return api.ExitDown
	case c.fitness == Unfit:
		return api.ExitUnavailable
	case c.reachability == unreached:
		return api.ExitProbeFails
	case c.reachability == doubtful:
		return api.ExitUnsure
	case c.masquerades:
		return api.ExitMasquerades
	case c.fitness == Reluctant:
		return api.ExitDraining
	}
	return api.ExitHealthy
}

// routesOf returns the engine's routes to a network. An exit's own address in the network is routed to that exit. Through
// another exit, the packet would arrive from the LAN and be answered into the tunnel, which rp_filter forbids.
func routesOf(prefixes []netip.Prefix, exits []candidate) (routes []vpn.Network) {
	ids := make([]vpn.PartnerID, len(exits))
	for i, e := range exits {
		ids[i] = vpn.PartnerID(e.node)
	}
	for _, p := range prefixes {
		routes = append(routes, vpn.Network{Prefix: p, Exits: ids})
		for i, e := range exits {
			for _, at := range e.mesh {
				if a := at.Addr(); p.Contains(a) && !p.IsSingleIP() {
					routes = append(routes, vpn.Network{Prefix: netip.PrefixFrom(a, a.BitLen()), Exits: ids[i : i+1]})
				}
			}
		}
	}
	return routes
}

// steadyRTT returns the RTT by which a gateway is ranked. It keeps the previous value unless the measurement differs by more
// than jitter.
func steadyRTT(was, measured time.Duration) time.Duration {
	if was == 0 || (measured-was).Abs() > max(2*time.Millisecond, was/4) {
		return measured
	}
	return was
}
