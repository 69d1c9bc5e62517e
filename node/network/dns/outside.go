package dns

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/miekg/dns"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

const (
	zoneLife    = 100 * time.Millisecond // how long the zone is cached
	lookupEvery = 30 * time.Second       // between lookups of host names in public addresses
	lookupWait  = 5 * time.Second
)

// Sockets are where the outside server listens.
type Sockets struct {
	UDP net.PacketConn
	TCP net.Listener
}

// outside is the state of the outside server.
type outside struct {
	lookup chan struct{} // capacity 1: gateways have changed

	mu       sync.Mutex // guards the fields below
	resolved map[string][]netip.Addr
	zone     *publicZone
	of       *view // the view that zone was built from
	made     time.Time
}

// publicZone returns the zone as it is now.
func (s *Server) publicZone() *publicZone {
	o, v := &s.outside, s.view.Load()
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.of == v && time.Since(o.made) < zoneLife {
		return o.zone
	}
	z := &publicZone{name: v.inside.public, servers: nameServers(v.inside.public, v.gateways)}
	addresses := map[cluster.GatewayID][]netip.Addr{}
	var own []netip.Addr
	for _, g := range v.gateways {
		a, name, port := publicHost(g)
		all := o.resolved[name]
		if a.IsValid() {
			all = []netip.Addr{a}
		}
		if port == v.PublicPort && !a.IsLoopback() {
			addresses[g.Node] = all
		}
		if g.Node == s.cfg.Self && len(g.Mesh) > 0 {
			own = append(slices.Clip(all), g.Mesh[0].Addr().Unmap())
		}
	}
	if z.addresses = rankAddresses(s.cfg.Loads(), addresses); len(z.addresses) == 0 {
		z.addresses = own[:min(len(own), 1)] // wg rejects a whole configuration file if a name does not resolve
	}
	o.zone, o.of, o.made = z, v, time.Now()
	return z
}

// lookupLoop resolves the gateways whose public address is a host name. That is needed because a zone's apex cannot be a CNAME.
func (s *Server) lookupLoop(ctx context.Context) error {
	for {
		o, v := &s.outside, s.view.Load()
		resolved := map[string][]netip.Addr{}
		var again <-chan time.Time
		for _, g := range v.gateways {
			if _, name, _ := publicHost(g); name != "" && v.inside.public != "" && !within(name, v.inside.public) {
				resolved[name], again = s.lookUp(ctx, name), time.After(lookupEvery)
			}
		}
		o.mu.Lock()
		o.resolved = resolved
		o.mu.Unlock()
		if !loop.Wait(ctx, o.lookup, again) {
			return nil
		}
	}
}

// lookUp returns the addresses of a host that devices can use. On failure it returns the previous result.
func (s *Server) lookUp(ctx context.Context, name string) (usable []netip.Addr) {
	ctx, cancel := context.WithTimeout(ctx, lookupWait)
	defer cancel()
	all, err := s.cfg.Resolve(ctx, "ip", name[:len(name)-1])
	if err != nil {
		s.cfg.Log.Debug("cannot look up a gateway's public address", "name", name, "err", err)
		return s.outside.resolved[name] // only this goroutine writes it
	}
	for _, a := range all {
		if a.IsGlobalUnicast() { // /etc/hosts often gives a host's own name as 127.0.1.1
			usable = append(usable, a.Unmap())
		}
	}
	return usable
}

func (s *Server) answerOutside(_ context.Context, _ netip.Addr, r *request) *dns.Msg {
	s.count.public.Add(1)
	return s.publicZone().answer(r)
}

// subscriber returns the source address for rate limits: the IPv4 address, or the IPv6 /64 network.
func subscriber(a netip.Addr) netip.Addr {
	return netip.PrefixFrom(a, min(a.BitLen(), 64)).Masked().Addr()
}
