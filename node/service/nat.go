package service

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/vpn/tun"
)

// maxNoNAT is the number of prefixes that a gateway can exempt from NAT. It equals the limit for a pool.
const maxNoNAT = 64

// globalIPv6 is the range from which global unicast addresses are allocated.
var globalIPv6 = netip.MustParsePrefix("2000::/3")

// parseNoNAT reads [api.GatewayChange.NoNAT], which may be nil.
func parseNoNAT(text *string) (all []netip.Prefix, err error) {
	if text == nil || *text == "" {
		return nil, nil
	}
	const hint = "give prefixes of the pool or of branches, such as 192.168.7.208/28,2001:db8:8::/64; 0.0.0.0/0,::/0 stands for all"
	for s := range strings.SplitSeq(*text, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(s))
		switch {
		case err != nil || p != p.Masked() || p.Addr().Is4In6():
			return nil, api.Errorf(api.Invalid, hint, "%.60q is not a prefix without host bits", s)
		case len(all) == maxNoNAT:
			return nil, api.Errorf(api.Invalid, "give wider prefixes", "a gateway exempts at most %d prefixes from NAT", maxNoNAT)
		}
		all = append(all, p)
	}
	return all, nil
}

// linkFunc is [tun.LinkAround].
type linkFunc func(netip.Prefix) (tun.Link, error)

// routedByServer returns the imported prefixes that the server evidently routed without NAT and whose replies will still reach
// this host. All others are masqueraded, which works in any network.
//
// A public IPv4 prefix is not evidence, because many servers use one that they do not own. An on-link IPv6 prefix needs an NDP
// proxy, which is set up by hooks that gatemesh does not run.
func routedByServer(server *api.WireGuardServer, imported []netip.Prefix, around linkFunc) []netip.Prefix {
	return slices.DeleteFunc(append([]netip.Prefix{}, imported...), func(p netip.Prefix) bool {
		link, err := around(p)
		if p.Addr().Is4() {
			return server.NAT4 || !link.ProxyARP
		}
		return server.NAT6 || !globalIPv6.Contains(p.Addr()) || link.Name != "" || err != nil
	})
}

// checkNoNAT warns if this gateway masquerades prefixes that are exempt from NAT, or if replies to them cannot reach it.
func (s *Service) checkNoNAT(r *Running) []api.Check {
	own, err := s.store.Gateway(s.self)
	if errors.Is(err, cluster.ErrNotFound) || err == nil && len(own.NoNAT) == 0 {
		return nil
	}
	pool, err2 := s.store.PoolInUse()
	if err = cmp.Or(err, err2); err != nil {
		return []api.Check{{Name: "routes", Result: api.Fail, Text: err.Error()}}
	}
	_, kernel := r.Host()
	return evaluateNoNAT(own, pool.All(), kernel, tun.LinkAround)
}

// evaluateNoNAT implements checkNoNAT for a gateway with exempt prefixes. kernel is true if it has a TUN interface.
func evaluateNoNAT(g cluster.Gateway, pool []netip.Prefix, kernel bool, around linkFunc) []api.Check {
	masquerade := fmt.Sprintf("masquerade with `gatemesh gateway set %s --no-nat none`", g.Name)
	if !kernel {
		return []api.Check{{
			Name: "routes", Result: api.Warn, Text: "this gateway has --no-nat, but without a TUN interface all connections leave with its address",
			Hint: "run it as root, or " + masquerade,
		}}
	}
	for _, p := range pool {
		if !p.Addr().Is4() || !slices.ContainsFunc(g.NoNAT, p.Overlaps) {
			continue
		}
		if link, _ := around(p); link.Name != "" && !link.ProxyARP {
			return []api.Check{{
				Name: "routes", Result: api.Warn,
				Text: fmt.Sprintf("%s is not masqueraded and is within the network on %s, where this host does not answer ARP for it", p, link.Name),
				Hint: fmt.Sprintf("set net/ipv4/conf/%s/proxy_arp=1, also in /etc/sysctl.d; or %s", link.Name, masquerade),
			}}
		}
	}
	return nil
}
