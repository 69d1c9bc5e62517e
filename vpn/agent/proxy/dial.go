package proxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"

	"gatemesh/vpn/agent/host"
)

const (
	dialTimeout    = 30 * time.Second // total, for the lookup and all addresses
	addressTimeout = 5 * time.Second  // per address, except the last
)

// Why a connection fails. SOCKS and HTTP have a code for each reason.
var (
	errNotReady  = errors.New("the tunnel has not connected yet, or has no routes")
	errNotRouted = errors.New("not among the routes of the tunnel; connect without the proxy")
	errNoName    = errors.New("cannot resolve the name")
	errRefused   = errors.New("connection refused")
	errNoAnswer  = errors.New("no answer through the tunnel")
)

// dial connects to a target, only through the tunnel. It logs failures, because SOCKS replies cannot carry an explanation.
func (p *Proxy) dial(ctx context.Context, to target) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	addresses, err := p.resolve(ctx, to.host)
	for i, a := range addresses {
		limit := addressTimeout
		if i == len(addresses)-1 {
			limit = dialTimeout
		}
		var conn net.Conn
		if conn, err = p.dialAddress(ctx, netip.AddrPortFrom(a, to.port), limit); err == nil {
			return conn, nil
		}
	}
	p.logLimit.Do(func() { p.log.Warn("proxy cannot connect", "destination", to.String(), "error", err) })
	return nil, fmt.Errorf("%s: %w", to, err)
}

func (p *Proxy) dialAddress(ctx context.Context, to netip.AddrPort, limit time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	conn, err := p.stack.dial(ctx, "tcp", to)
	switch {
	case err == nil:
		return conn, nil
	case strings.HasSuffix(err.Error(), new(tcpip.ErrConnectionRefused).String()): // gonet keeps only the text
		return nil, errRefused
	}
	return nil, fmt.Errorf("%w (%w)", errNoAnswer, err)
}

// resolve returns the addresses of name that are routed through the tunnel, or an error if there are none.
func (p *Proxy) resolve(ctx context.Context, name string) ([]netip.Addr, error) {
	s := *p.settings.Load()
	if len(s.Addresses) == 0 || len(s.Routes) == 0 {
		return nil, errNotReady
	}
	if a, err := netip.ParseAddr(name); err == nil {
		return reachable(s, []netip.Addr{a})
	}
	resolver, names := p.hostResolver, []string{name}
	if len(nameServers(s)) > 0 {
		resolver, names = p.tunnelResolver, searchList(name, host.SearchDomains(s.Domains))
	}
	for _, name := range names {
		addresses, err := resolver.LookupNetIP(ctx, "ip", name)
		if err == nil {
			return reachable(s, addresses)
		}
		// Omit err's text: it would name a server from the host's configuration that was never queried.
		if failure, ok := errors.AsType[*net.DNSError](err); !ok || !failure.IsNotFound {
			return nil, fmt.Errorf("%w: the name server fails or does not answer", errNoName)
		}
	}
	return nil, fmt.Errorf("%w: no such host", errNoName)
}

// nameServers returns the servers that are reached through the tunnel.
func nameServers(s host.Settings) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(s.DNS), func(a netip.Addr) bool { return !s.Reaches(a) })
}

// searchList returns the names to look up, in the order of resolv.conf(5) with ndots:1. All are absolute, so that the
// host's own search domains do not apply.
func searchList(name string, domains []string) (names []string) {
	if strings.HasSuffix(name, ".") {
		return []string{name}
	}
	for _, d := range domains {
		names = append(names, name+"."+strings.TrimSuffix(d, ".")+".")
	}
	if strings.Contains(name, ".") {
		return slices.Insert(names, 0, name+".")
	}
	return append(names, name+".")
}

// reachable returns the addresses that are routed through the tunnel, or errNotRouted. IPv4 comes first, because gateways more
// often lack an IPv6 uplink.
func reachable(s host.Settings, addresses []netip.Addr) (routed []netip.Addr, err error) {
	for _, a := range addresses {
		if a = a.Unmap(); a.IsGlobalUnicast() && s.Reaches(a) {
			routed = append(routed, a)
		}
	}
	if len(routed) == 0 {
		return nil, errNotRouted
	}
	slices.SortStableFunc(routed, func(a, b netip.Addr) int { return a.BitLen() - b.BitLen() })
	return routed, nil
}
