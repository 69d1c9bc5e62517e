package vpn

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/gaissmai/bart"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// routes is what the packet path knows beyond the devices that are served here. Readers take no lock.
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

// SetFilter replaces the rules, for standing flows too. With hairpin, packets from one device to another pass through the
// TUN, and so through the host's firewall, unless it is the userspace stack, which sends nothing back. Before the first call
// all packets pass, by hairpin.
func (g *Gateway) SetFilter(f *filter.Filter, hairpin bool) {
	_, userspace := g.tun().(*tun.Userspace)
	g.routes.policy.Store(&policy{f, hairpin && !userspace})
}

// Guards is [filter.Filter.Guards] of the current rules, and true while there are none.
func (g *Gateway) Guards(p *filter.Packet) bool {
	f := g.routes.policy.Load().Filter
	return f == nil || f.Guards(p)
}

// Owner says which other gateway serves the addresses of a device, or the networks behind it.
type Owner struct {
	Prefixes []netip.Prefix
	Gateway  PartnerID // zero: none does
}

// SetOwners applies changes. Of several for one prefix, packets see only the last. A session here that is not paused goes
// before them.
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
	Exits  []PartnerID // the gateways that reach it now, nearest first. Without any it is unreachable
}

// SetNetworks replaces all networks. self names this gateway among the exits. A new flow takes the nearest exit, and keeps
// it for as long as it is listed. Packets for other addresses go to this gateway's TUN.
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

// QueryFunc receives an IP packet of a device for port 53 of the resolver, UDP or TCP. The packet path calls it, from
// several goroutines: it must not block, and must copy what it keeps. It may append an IP packet for that device to
// answer and return it, or return nil, and use [Gateway.Send] later.
type QueryFunc func(answer, packet []byte) []byte

// SetResolver passes what devices send to port 53 of these addresses to query, instead of the TUN. None: nothing is.
func (g *Gateway) SetResolver(addresses []netip.Addr, query QueryFunc) {
	g.routes.resolver.Store(&resolver{addresses, query})
}
