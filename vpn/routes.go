package vpn

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/gaissmai/bart"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// routes holds the packet path's routing state, apart from the devices served here. Readers take no lock.
type routes struct {
	policy   atomic.Pointer[policy]
	owners   prefixTable[trunk] // addresses of devices at other gateways
	networks atomic.Pointer[bart.Table[[]exit]]
	resolver atomic.Pointer[resolver]

	mu sync.Mutex // serializes writers of owners
}

type policy struct {
	*filter.Filter
	hairpin bool // see SetFilter
}

// exit is a gateway that reaches a network.
type exit struct {
	name  filter.Exit
	trunk *trunk // nil: this gateway
}

type resolver struct {
	addresses []netip.Addr
	query     QueryFunc
}

func (r *routes) init() {
	r.policy.Store(&policy{hairpin: true})
	r.networks.Store(new(bart.Table[[]exit]))
	r.resolver.Store(new(resolver))
}

// SetFilter replaces the rules, also for existing flows. With hairpin, packets between devices pass through the TUN and so
// through the host's firewall. hairpin is ignored for the userspace stack, which cannot send them back. Before the first call,
// all packets pass and hairpin is on.
func (g *Gateway) SetFilter(f *filter.Filter, hairpin bool) {
	_, userspace := g.tun().(*tun.Userspace)
	g.routes.policy.Store(&policy{f, hairpin && !userspace})
}

// Guards calls [filter.Filter.Guards] on the current filter. It returns true if there is no filter.
func (g *Gateway) Guards(p *filter.Packet) bool {
	f := g.routes.policy.Load().Filter
	return f == nil || f.Guards(p)
}

// Owner says which other gateway serves the addresses of a device, or the networks behind it.
type Owner struct {
	Prefixes []netip.Prefix
	Gateway  PartnerID // zero: no other gateway
}

// SetOwners updates the routes to devices at other gateways. Of several changes to one prefix, only the last takes effect. An
// unpaused local session takes precedence over these routes.
func (g *Gateway) SetOwners(changes ...Owner) {
	last := make(map[netip.Prefix]*trunk, len(changes))
	r := &g.routes
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range changes {
		for _, prefix := range canonical(c.Prefixes) {
			if last[prefix] = nil; c.Gateway != (PartnerID{}) {
				last[prefix] = g.trunkTo(c.Gateway)
			}
		}
	}
	for prefix, t := range last {
		r.owners.set(prefix, t)
	}
}

// Network is a range of addresses behind gateways.
type Network struct {
	Prefix netip.Prefix
	Exits  []PartnerID // the gateways that reach it now, nearest first; empty: unreachable
}

// SetNetworks replaces all networks. self is this gateway's ID. A new flow takes the nearest exit, and keeps that exit for as
// long as it is listed. Packets for other addresses go to this gateway's TUN.
func (g *Gateway) SetNetworks(self PartnerID, networks []Network) {
	t := new(bart.Table[[]exit])
	for _, n := range networks {
		exits := make([]exit, len(n.Exits))
		for i, id := range n.Exits {
			if exits[i].name = filter.ExitOf(id); id != self {
				exits[i].trunk = g.trunkTo(id)
			}
		}
		t.Insert(n.Prefix, exits)
	}
	g.routes.networks.Store(t)
}

// QueryFunc receives a device's UDP or TCP packet for port 53 of the resolver. The packet path calls it from several goroutines:
// it must not block, and must copy what it keeps. To reply, it appends an IP packet to answer and returns the result, or returns
// nil and calls [Gateway.Send] later.
type QueryFunc func(answer, packet []byte) []byte

// SetResolver diverts the packets that devices send to port 53 of these addresses from the TUN to query. An empty list disables
// the resolver.
func (g *Gateway) SetResolver(addresses []netip.Addr, query QueryFunc) {
	g.routes.resolver.Store(&resolver{addresses, query})
}
