package agent

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn/agent/control"
)

// maxFormer is how many endpoints are remembered after they have left the list. The list has only running gateways, and
// a stopped one may be the first to return.
const maxFormer = 8

// preferred returns the endpoint that is tried first; "": none.
func (s *State) preferred() string { return cmp.Or(s.Preferred, s.Config.Preferred) }

// order returns the endpoints in the order in which they are tried, each once: the preferred one, the gateway that was
// used last, the rest of the list from there on, the endpoint of the device's file, and former gateways.
func (s *State) order() []string {
	list := endpointsOf(s.Config.Gateways)
	list = rotate(list, max(0, slices.Index(list, s.Last)))
	return distinct(slices.Concat([]string{s.preferred()}, list, []string{s.FileEndpoint}, s.Former))
}

// plan returns the cluster key and the order for a round of the search, counted from 0.
//
// Every second pass begins further down the order. A gateway that hears the device but cannot reach it uses up the
// initiation's timestamp, and the gateways after it would refuse their copies for ever.
func (s *State) plan(round int) (key, []string) {
	keys, order := s.clusterKeys(), s.order()
	if pass := s.pass(round); pass%2 == 1 {
		order = rotate(order, (pass+1)/2%len(order))
	}
	return keys[round%len(keys)], order
}

func (s *State) clusterKeys() []key { return slices.Compact([]key{s.WorkingKey, s.Config.ClusterKey}) }

// pass returns how often each cluster key was tried before a round.
func (s *State) pass(round int) int { return round / len(s.clusterKeys()) }

// overTCP returns the TCP endpoint of each UDP endpoint, each once. Unless the cluster names another, it is the same HOST:PORT.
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

// use makes a gateway the default: the one at the address that the client sends to, or else, as behind a balancer, the
// one that has answered.
func (s *State) use(addr netip.AddrPort, name string) {
	gateways := s.Config.Gateways
	for _, matches := range []func(control.Gateway) bool{
		func(g control.Gateway) bool { return g.Endpoint == addr.String() }, // before a name that stands for all gateways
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
