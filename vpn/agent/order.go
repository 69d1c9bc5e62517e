package agent

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn/agent/control"
)

// maxFormer is the number of endpoints remembered after they leave the gateway list. The list has only running gateways, and
// after an outage a stopped gateway may be the first to come back.
const maxFormer = 8

// preferred returns the endpoint that is tried first; "": none.
func (s *State) preferred() string { return cmp.Or(s.Preferred, s.Config.Preferred) }

// order returns the distinct endpoints in search order: the preferred endpoint, the gateway list starting at the last used
// gateway, the endpoint from the configuration file, and former gateways.
func (s *State) order() []string {
	list := endpointsOf(s.Config.Gateways)
	list = rotate(list, max(0, slices.Index(list, s.Last)))
	return distinct(slices.Concat([]string{s.preferred()}, list, []string{s.FileEndpoint}, s.Former))
}

// plan returns the cluster key and the endpoint order for a search round, numbered from 0.
//
// Every second pass starts further down the order. Otherwise a gateway that receives from the device but cannot reach it would
// always consume the initiation's timestamp first, and the other gateways would drop their copies as replays.
func (s *State) plan(round int) (key, []string) {
	keys, order := s.clusterKeys(), s.order()
	if pass := s.pass(round); pass%2 == 1 {
		order = rotate(order, (pass+1)/2%len(order))
	}
	return keys[round%len(keys)], order
}

func (s *State) clusterKeys() []key { return slices.Compact([]key{s.WorkingKey, s.Config.ClusterKey}) }

// pass returns how many times each cluster key was tried before the given round.
func (s *State) pass(round int) int { return round / len(s.clusterKeys()) }

// overTCP maps UDP endpoints to distinct TCP endpoints. The HOST:PORT is the same unless the configuration lists another.
func (s *State) overTCP(endpoints []string) []string {
	named := map[string]string{}
	for _, g := range s.Config.Gateways {
		named[g.Endpoint] = cmp.Or(named[g.Endpoint], g.TCP)
	}
	var all []string
	for _, e := range endpoints {
		all = append(all, cmp.Or(named[e], e))
	}
	return distinct(all)
}

// roundWait returns how long a round of the search waits for an answer after its last attempt.
func roundWait(round int) time.Duration {
	switch {
	case round < 2:
		return 2 * time.Second
	case round < 20:
		return retryWait
	}
	return 30 * time.Second
}

// follow replaces the configuration, and remembers the endpoints that it no longer lists.
func (s *State) follow(c control.Config) {
	listed := endpointsOf(c.Gateways)
	former := slices.DeleteFunc(distinct(slices.Concat(endpointsOf(s.Config.Gateways), s.Former)), func(e string) bool {
		return e == s.FileEndpoint || slices.Contains(listed, e)
	})
	s.Enrolment.Used = s.used()
	s.Config, s.Former = s.FileSettings.fill(c), former[:min(len(former), maxFormer)]
	if e := &s.Enrolment; e.exists() {
		e.Key.Pin, e.NamedPin = cmp.Or(c.Pin, e.Key.Pin), control.Pin{}
	}
	order := s.order()
	s.Resolved = maps.Clone(s.Resolved)
	maps.DeleteFunc(s.Resolved, func(e string, _ []netip.AddrPort) bool { return !slices.Contains(order, e) })
}

// use records the last used gateway: the one at addr or, if there is none (as behind a load balancer), the one with this name.
func (s *State) use(addr netip.AddrPort, name string) {
	gateways := s.Config.Gateways
	for _, matches := range []func(control.Gateway) bool{
		func(g control.Gateway) bool { return g.Endpoint == addr.String() }, // an exact match wins over a DNS name shared by all gateways
		func(g control.Gateway) bool { return slices.Contains(s.addressesOf(g.Endpoint), addr) },
		func(g control.Gateway) bool { return g.Name == name },
	} {
		if i := slices.IndexFunc(gateways, matches); i >= 0 {
			s.Last = gateways[i].Endpoint
			return
		}
	}
}

// addressesOf returns the addresses of an endpoint that are known without a lookup.
func (s *State) addressesOf(endpoint string) []netip.AddrPort {
	if addr, err := netip.ParseAddrPort(endpoint); err == nil {
		return []netip.AddrPort{addr}
	}
	return s.Resolved[endpoint]
}

// repairOrder returns the endpoints to send to when the current one does not answer: the listed gateways, then the
// preferred endpoint, which may be "".
func (s *State) repairOrder() []string {
	list := endpointsOf(s.Config.Gateways)
	return append(rotate(list, max(0, slices.Index(list, s.Last))), s.preferred())
}

// alternatives returns the UDP addresses of repairOrder, without current.
func (s *State) alternatives(current netip.AddrPort) []netip.AddrPort {
	var addrs []netip.AddrPort
	for _, endpoint := range s.repairOrder() {
		addrs = append(addrs, s.addressesOf(endpoint)...)
	}
	return slices.DeleteFunc(distinct(addrs), func(a netip.AddrPort) bool { return a == current })
}

// endpointsOf returns the endpoints of the running gateways.
func endpointsOf(gateways []control.Gateway) (endpoints []string) {
	for _, g := range gateways {
		if !g.Down {
			endpoints = append(endpoints, g.Endpoint)
		}
	}
	return endpoints
}

// rotate returns a copy of s that begins at index i and wraps around.
func rotate[T any](s []T, i int) []T { return slices.Concat(s[i:], s[:i]) }

// distinct returns s without repetitions and zero values.
func distinct[T comparable](s []T) []T {
	var zero T
	seen := map[T]bool{zero: true}
	var out []T
	for _, v := range s {
		if !seen[v] {
			seen[v], out = true, append(out, v)
		}
	}
	return out
}
