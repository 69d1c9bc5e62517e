package vpn

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/prefixmap"
	"gatemesh/vpn/filter"
)

// A flow that is masqueraded works only at the exit that has its NAT mapping. So the gateway that serves a device pins each flow to
// the exit at which the flow began, and the pins move with the device. What happens to a pinned flow depends on the state of its exit:
//
//	ExitUp    the flow's packets go to the exit, even if new flows go elsewhere
//	ExitAway  the packets are dropped; the exit's kernel keeps the mapping while its process restarts
//	ExitLost  a TCP connection is reset, so that its program reconnects; any other flow takes a new exit

// Exits says at which gateways the flows of devices leave the cluster.
type Exits struct {
	Self PartnerID

	// Networks are the address ranges that only certain gateways reach. A new flow to any other address leaves at this gateway.
	Networks []Network

	// Gateways describes each gateway, including this one. A missing gateway is lost.
	Gateways map[PartnerID]Exit
}

// Exit describes a gateway at which flows can leave.
type Exit struct {
	State ExitState
	NoNAT []netip.Prefix // the device addresses that the gateway does not masquerade
}

// ExitState says whether a gateway carries the flows that are pinned to it.
type ExitState uint8

// The values of ExitState.
const (
	ExitLost ExitState = iota
	ExitAway
	ExitUp
)

// Network is a range of addresses behind gateways.
type Network struct {
	Prefix netip.Prefix
	Exits  []PartnerID // the gateways that can currently reach the network, nearest first; empty if it is unreachable
	Mode   NetworkMode
}

// NetworkMode says which source address a network's hosts see, and so which exits can continue a flow.
type NetworkMode uint8

// The values of NetworkMode.
const (
	Masqueraded NetworkMode = iota // the exit's own address: no other exit can continue a flow
	Routed                         // the device's address: any exit can continue a flow
	SharedNAT                      // an address that moves between the exits with its NAT mappings: flows follow the first exit
)

// SetExits replaces the exits. It does not retain e. Before the first call, all flows leave at this gateway.
func (g *Gateway) SetExits(e Exits) {
	g.routes.exits.Store(newExitTable(e, g.trunkTo))
	g.tickles.request(func(r *tickleRequest) { r.allPeers = true })
}

// exitTable is the packet path's form of Exits. It is immutable.
type exitTable struct {
	networks  prefixmap.Map[*network]
	elsewhere network // all addresses outside the networks
	gateways  map[filter.Exit]exit
}

type network struct {
	exits []exit
	mode  NetworkMode
}

// exit is a gateway at which flows can leave.
type exit struct {
	id    PartnerID
	name  filter.Exit
	state ExitState
	trunk *trunk // nil: this gateway
	noNAT []netip.Prefix
}

// keepsSource reports whether the exit forwards a device's packets without masquerading them.
func (e *exit) keepsSource(device netip.Addr) bool {
	return slices.ContainsFunc(e.noNAT, func(p netip.Prefix) bool { return p.Contains(device) })
}

func (e *exit) hop() hop {
	if e.trunk == nil {
		return hop{kind: toTUN}
	}
	return hop{kind: toTrunk, trunk: e.trunk}
}

func newExitTable(e Exits, trunkTo func(PartnerID) *trunk) *exitTable {
	exitOf := func(id PartnerID, state ExitState) exit {
		x := exit{id: id, name: filter.ExitOf(id), state: state, noNAT: slices.Clone(e.Gateways[id].NoNAT)}
		if id != e.Self {
			x.trunk = trunkTo(id)
		}
		return x
	}
	t := &exitTable{
		elsewhere: network{exits: []exit{exitOf(e.Self, ExitUp)}},
		gateways:  map[filter.Exit]exit{},
	}
	for id, g := range e.Gateways {
		x := exitOf(id, g.State)
		other := t.gateways[x.name] // if two gateways have the same name, the choice must not change from one table to the next
		if cmp.Or(cmp.Compare(x.state, other.state), bytes.Compare(x.id[:], other.id[:])) > 0 {
			t.gateways[x.name] = x
		}
	}
	for _, n := range e.Networks {
		exits := make([]exit, len(n.Exits))
		for i, id := range n.Exits {
			exits[i] = exitOf(id, ExitUp)
		}
		t.networks.Insert(n.Prefix, &network{exits, n.Mode})
	}
	return t
}

func (t *exitTable) networkOf(a netip.Addr) *network {
	if n, ok := t.networks.Lookup(a); ok {
		return n
	}
	return &t.elsewhere
}

// pinned returns the exit with the given name, and its state for flows to network n. A gateway that is up but no longer an exit of
// a named network is lost for that network.
func (t *exitTable) pinned(n *network, name filter.Exit) exit {
	for i := range n.exits {
		if n.exits[i].name == name {
			return n.exits[i]
		}
	}
	e := t.gateways[name]
	if e.state == ExitUp && n != &t.elsewhere && n.mode != SharedNAT {
		e.state = ExitLost
	}
	return e
}

// needs reports whether a flow from a device's address to the network works only at the exit e to which it is pinned. That is so
// unless both e and the exit for new flows keep the device's address. Nothing is known about a gateway that has left the cluster, so
// the new exit alone decides then. In a SharedNAT network, only the flows that are older than that mode have pins.
func (n *network) needs(e exit, device netip.Addr) bool {
	switch {
	case n.mode == Routed:
		return false
	case len(n.exits) == 0:
		return !e.keepsSource(device)
	}
	return !n.exits[0].keepsSource(device) || (e.id != PartnerID{} && !e.keepsSource(device))
}

// exitHop returns the next hop for a device's packet to an address behind gateways, and pins the packet's flow.
func (t *exitTable) exitHop(flows *filter.Flows, p *filter.Packet, now time.Duration) hop {
	n, name := t.networkOf(p.Dst), flows.Exit(p, now)
	if name != 0 && !p.Starts() {
		switch e := t.pinned(n, name); {
		case e.state == ExitUp:
			return e.hop()
		case p.Protocol == filter.ICMP || !n.needs(e, p.Src):
		case e.state == ExitAway:
			return hop{kind: exitAway}
		case p.Protocol == filter.TCP:
			flows.End(p, filter.FromDevice, now)
			return hop{kind: exitLost}
		}
	}
	if len(n.exits) == 0 {
		return hop{kind: unreachable}
	}
	switch isQuery := p.Starts() && p.Protocol != filter.TCP; {
	case n.mode == SharedNAT && name != 0:
		flows.Pin(p, filter.FromDevice, 0, now)
	case n.mode != SharedNAT && !isQuery:
		flows.Pin(p, filter.FromDevice, n.exits[0].name, now)
	}
	return n.exits[0].hop()
}

// pinToSender pins the flow of a packet for a device to the gateway that sent the packet, if replies might otherwise leave at
// another exit. That is so for a source outside the networks, such as the inner address, which is the same at all gateways. It is
// also so for a connection whose SYN left before the device moved here.
//
// A flow that is pinned to a third gateway stays there, because the sender may be a former owner that only passes the packet on.
func (t *exitTable) pinToSender(flows *filter.Flows, p *filter.Packet, from PartnerID, now time.Duration) {
	n, name := t.networkOf(p.Src), filter.ExitOf(from)
	if n != &t.elsewhere && (!p.SYN || n.mode != Masqueraded) {
		return
	}
	if was := flows.PinnedTo(p, filter.ToDevice, now); was != name && was != 0 && !p.Starts() {
		if e := t.pinned(n, was); e.trunk != nil && e.state != ExitLost {
			name = was
		}
	}
	flows.Pin(p, filter.ToDevice, name, now)
}

// exitOf returns the exit on which a connection depends. ok is false if any exit can continue the connection.
func (t *exitTable) exitOf(c filter.Connection) (e exit, ok bool) {
	n := t.networkOf(c.Remote.Addr())
	e = t.pinned(n, c.Exit)
	return e, c.Exit != 0 && n.needs(e, c.Device.Addr())
}

// ConnectionsByExit counts the open connections of a device that this gateway serves, by the exit on which they depend. Connections
// are established TCP connections, and UDP flows other than DNS that were used in the last minute. Connections that any exit can
// continue, and those whose exit is lost, are not counted. The result is nil if there are no connections.
func (g *Gateway) ConnectionsByExit(device Key) map[PartnerID]int {
	if p := g.peer(device); p != nil {
		return g.countConnections(p)
	}
	return nil
}

// ConnectionsAt is like ConnectionsByExit, but counts the connections of all devices that this gateway serves, for one exit.
func (g *Gateway) ConnectionsAt(exit PartnerID) int { return g.countConnections(g.allPeers()...)[exit] }

func (g *Gateway) countConnections(peers ...*peer) (byExit map[PartnerID]int) {
	g.eachConnection(peers, func(_ *peer, _ filter.Connection, e exit) {
		if e.state == ExitLost {
			return
		}
		if byExit == nil {
			byExit = map[PartnerID]int{}
		}
		byExit[e.id]++
	})
	return byExit
}

// eachConnection calls visit for each connection that depends on its exit. It skips paused peers, which another gateway serves.
func (g *Gateway) eachConnection(peers []*peer, visit func(*peer, filter.Connection, exit)) {
	t, now := g.routes.exits.Load(), g.now()
	for _, p := range peers {
		if p.paused.Load() {
			continue
		}
		for _, c := range p.flows.Connections(now) {
			if e, ok := t.exitOf(c); ok {
				visit(p, c, e)
			}
		}
	}
}
