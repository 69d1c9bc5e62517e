package service

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// DNS implements [api.ShowDNS].
func (s *Service) DNS(ctx context.Context) (api.DNS, error) {
	r := s.running.Load()
	return r.DNS.Status(ctx)
}

// publicEndpoint returns the cluster's public name with its port; "" if it has none.
func (s *Service) publicEndpoint() (string, error) {
	d, err := s.store.DNS(nil)
	return publicEndpointOf(d), err
}

func publicEndpointOf(d cluster.DNS) string {
	if d.PublicName == "" {
		return ""
	}
	return net.JoinHostPort(d.PublicName, strconv.Itoa(int(d.PublicPort)))
}

// withResolver returns e with the cluster's name servers and a search domain. For each IP version it picks the first inner
// address that e routes into the tunnel. If e routes none, it adds a route to the first.
func withResolver(e api.Enrolment, inner []netip.Addr, domain string) api.Enrolment {
	var chosen []netip.Addr
	for _, a := range inner {
		routed := len(e.AllowedIPs) == 0 || slices.ContainsFunc(e.AllowedIPs, func(p netip.Prefix) bool { return p.Contains(a) })
		if routed && (a.Is4() || !e.IPv4Only) && !slices.ContainsFunc(chosen, func(b netip.Addr) bool { return b.Is4() == a.Is4() }) {
			chosen = append(chosen, a)
		}
	}
	if len(chosen) == 0 && len(inner) > 0 {
		chosen = inner[:1]
		e.AllowedIPs = append(slices.Clip(e.AllowedIPs), netip.PrefixFrom(inner[0], inner[0].BitLen()))
	}
	for _, a := range chosen {
		e.DNS = append(e.DNS, a.String())
	}
	e.DNS, e.InsideDNS = append(e.DNS, domain), true
	return e
}
