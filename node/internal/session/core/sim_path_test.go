package core

import (
	"slices"
	"strings"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

// This file has the paths between the gateways, and from the gateways to the networks behind them.

// ports is a set of a host's ports.
type ports uint8

const (
	meshPorts ports = 1 << iota
	wireGuardPorts
)

var portsNamed = map[string]ports{
	"mesh":      meshPorts,
	"wireguard": wireGuardPorts,
	"both":      meshPorts | wireGuardPorts,
}

// cut stops the packets from some hosts to others, in that direction.
func cut(which ports, from, to []*host) {
	for _, a := range from {
		for _, b := range to {
			if a != b {
				a.cut[b.n] |= which
			}
		}
	}
}

// arrives reports whether a packet of an open connection gets from one host's port to another's.
func arrives(port ports, from, to *host) bool { return from.cut[to.n]&port == 0 && !to.deaf }

// opens reports whether one of two hosts can open a connection to the other's port.
func opens(port ports, a, b *host) bool {
	return arrives(port, a, b) && arrives(port, b, a) && !(a.dialsOut && b.dialsOut)
}

// linkPath is the way that a link of the mesh takes.
type linkPath uint8

// The values of linkPath, in the order of preference.
const (
	directPath linkPath = iota
	trunkPath
	relayedPath
	noPath
)

// passes reports whether the packets of a link get from one host to another.
func (s *sim) passes(from, to *host, path linkPath) bool {
	switch path {
	case directPath:
		return arrives(meshPorts, from, to)
	case trunkPath:
		return arrives(wireGuardPorts, from, to)
	}
	return s.hasRelay(from, to)
}

func (s *sim) connects(a, b *host, path linkPath) bool {
	return s.passes(a, b, path) && s.passes(b, a, path)
}

func (s *sim) hasRelay(a, b *host) bool {
	return slices.ContainsFunc(s.hosts, func(via *host) bool {
		return via != a && via != b && via.runs() && adjacent(a, via) && adjacent(via, b)
	})
}

// adjacent reports whether two gateways can link without a relay.
func adjacent(a, b *host) bool {
	return a.version == b.version && (opens(meshPorts, a, b) || opens(wireGuardPorts, a, b))
}

// bestPath returns the path that a new link between two hosts would take.
func (s *sim) bestPath(a, b *host) linkPath {
	switch {
	case a.version != b.version:
		return noPath
	case opens(meshPorts, a, b):
		return directPath
	case opens(wireGuardPorts, a, b):
		return trunkPath
	case s.hasRelay(a, b):
		return relayedPath
	}
	return noPath
}

// incompatible returns the gateways that this gateway reaches, and that refuse its version.
func (g *simGateway) incompatible() (all []gateway.ID) {
	for _, h := range g.hosts {
		if h.runs() && h.version != g.version && (opens(meshPorts, g.host, h) || opens(wireGuardPorts, g.host, h)) {
			all = append(all, h.id)
		}
	}
	return all
}

// linkedToPeer is a model of mesh.Mesh.Relays.
func (g *simGateway) linkedToPeer(id gateway.ID) bool {
	return slices.ContainsFunc(g.hosts, func(via *host) bool {
		return g.links[via.n].conn != nil && via.runs() && via.process.view.Of(id).Linked()
	})
}

// hasPath reports whether a gateway is another, or could send packets to the other and get its replies.
func (s *sim) hasPath(a, b *host) bool {
	return a == b || (b.runs() && s.bestPath(a, b) != noPath)
}

// simNetwork is a network with a server that all devices may use.
type simNetwork struct{ exits []*host }

// networkSet has a bit for each network.
type networkSet uint8

func (s networkSet) has(network int) bool { return s&(1<<network) != 0 }

// networksAt returns the networks to which a gateway has a path, whether or not it knows that.
func (s *sim) networksAt(h *host) (all networkSet) {
	for i, n := range s.networks {
		if slices.ContainsFunc(n.exits, func(exit *host) bool { return s.hasPath(h, exit) }) {
			all |= 1 << i
		}
	}
	return all
}

// answeringNetworks returns the networks whose servers answer a request that this gateway forwards now.
func (g *simGateway) answeringNetworks() (all networkSet) {
	for i, n := range g.networks {
		if exit := g.exitOf(n); exit != nil && g.trunkCarries(exit) {
			all |= 1 << i
		}
	}
	return all
}

// exitOf is a model of network.Exits. It returns nil if the gateway knows of no live exit.
func (g *simGateway) exitOf(n simNetwork) *host {
	if slices.Contains(n.exits, g.host) {
		return g.host
	}
	for _, suits := range []func(peers.Gateway) bool{peers.Gateway.Takes, peers.Gateway.HasReport} {
		for _, exit := range n.exits {
			if suits(g.view.Of(exit.id)) {
				return exit
			}
		}
	}
	return nil
}

// trunkCarries reports whether the packets of devices get to another gateway and back: between the WireGuard ports, or
// else on the link.
func (g *simGateway) trunkCarries(to *host) bool {
	if to == g.host {
		return true
	}
	if !to.runs() || !to.process.view.Of(g.id).Alive() {
		return false
	}
	c := g.links[to.n].conn
	return opens(wireGuardPorts, g.host, to) || (c != nil && g.connects(g.host, to, c.path))
}

// hostsNamed returns the hosts in a list such as "a,b". It omits a role that no gateway has.
func (s *sim) hostsNamed(list string) (all []*host) {
	for name := range strings.SplitSeq(list, ",") {
		if h := s.hostNamed(name); h != nil {
			all = append(all, h)
		}
	}
	return all
}

// admitsDevice reports whether the host's router lets a device's datagram in.
func (h *host) admitsDevice(d *simDevice) bool {
	return !h.deaf && !h.noDevices && (!h.dialsOut || d.now.Sub(h.sentTo[d]) <= natTimeout)
}

// stutter lets the process run for 0.3 s in every 3.3 s, until the host is healed.
func (g *simGateway) stutter() {
	if !g.stutters {
		return
	}
	g.thaw()
	g.schedule(300*time.Millisecond, nil, func() { g.frozen = g.frozen || g.stutters })
	g.schedule(3300*time.Millisecond, nil, g.stutter)
}

func (g *simGateway) thaw() {
	g.frozen = false
	for _, run := range g.waiting {
		g.later(0, run)
	}
	g.waiting = nil
}

// slack returns how much longer than usual the gateways wait for this gateway's heartbeats.
func (h *host) slack() time.Duration {
	if h.process != nil && h.process.stutters {
		return mesh.MaxSlack
	}
	return 0
}
