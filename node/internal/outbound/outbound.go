// Package outbound guards connections to servers that administrators configure through the API: alert receivers, LDAP
// servers, OpenID providers, resolvers and probe targets. A cluster administrator need not be an administrator of the
// host, so the host's loopback services and the cloud metadata service are refused (server-side request forgery,
// CWE-918).
//
// [LimitConn] and [LimitResponses] bound what is read from a server.
package outbound

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"syscall"

	"gatemesh/internal/fault"
	"gatemesh/vpn/filter"
)

// Dialer checks the address of each connection after its name was resolved. The zero value refuses local addresses.
type Dialer struct {
	AllowLocal bool // loopback, link-local and metadata addresses may be reached
}

// DialContext is [net.Dialer.DialContext]. For a refused address the error wraps a *fault.Error with the code
// Forbidden. The HTTP proxy of the process's environment is never refused.
func (d Dialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	var dialer net.Dialer
	if !isProxy(address) {
		dialer.Control = func(_, resolved string, _ syscall.RawConn) error {
			to, err := netip.ParseAddrPort(resolved)
			if err != nil {
				return err
			}
			return d.check(to.Addr())
		}
	}
	return dialer.DialContext(ctx, network, address)
}

// Proxy is [http.ProxyFromEnvironment], but refuses a URL with a local address. Host names are resolved by the proxy
// and not checked.
func (d Dialer) Proxy(r *http.Request) (*url.URL, error) {
	if err := d.CheckURL(r.URL.String()); err != nil {
		return nil, err
	}
	return http.ProxyFromEnvironment(r)
}

// CheckURL returns a *fault.Error if the host of a URL is a local address or "localhost". It does not resolve names or
// validate the URL.
func (d Dialer) CheckURL(text string) error {
	var host string
	if u, err := url.Parse(text); err == nil {
		host = u.Hostname()
	}
	if strings.EqualFold(strings.TrimSuffix(host, "."), "localhost") {
		return d.check(netip.IPv6Loopback())
	}
	if a, err := netip.ParseAddr(host); err == nil {
		return d.check(a)
	}
	return nil
}

// CheckProbe returns a *fault.Error for a TCP probe of a local address. Port 0 stands for ICMP echo, which reaches no
// service.
func (d Dialer) CheckProbe(to netip.AddrPort) error {
	if to.Port() == 0 {
		return nil
	}
	return d.check(to.Addr())
}

// CheckResolver returns a *fault.Error for a resolver at a local address. Port 53 is exempt: host and cloud resolvers
// listen there, and gateways use them by default.
func (d Dialer) CheckResolver(at netip.AddrPort) error {
	if at.Port() == 53 {
		return nil
	}
	return d.check(at.Addr())
}

func (d Dialer) check(a netip.Addr) error {
	a = a.Unmap().WithZone("")
	local := a.IsLoopback() || a.IsUnspecified() || a.IsMulticast() ||
		filter.IsLinkLocal(netip.PrefixFrom(a, a.BitLen()))
	if !local || d.AllowLocal {
		return nil
	}
	return fault.Errorf(fault.Forbidden, "use another address, or start the gateways with --allow-local-servers",
		"loopback and link-local addresses are not allowed")
}

// isProxy reports whether an address is that of HTTP_PROXY or HTTPS_PROXY.
func isProxy(address string) bool {
	defaultPorts := map[string]string{"http": "80", "https": "443", "socks5": "1080", "socks5h": "1080"}
	for _, scheme := range []string{"http", "https"} {
		// nil after an error
		u, _ := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: scheme, Host: "server.invalid"}})
		if u != nil && address == net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPorts[u.Scheme])) {
			return true
		}
	}
	return false
}
