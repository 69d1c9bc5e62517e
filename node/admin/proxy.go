package admin

import (
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"gatemesh/node/api"
)

// Proxy describes a reverse proxy in front of the admin port. The zero value means no proxy.
type Proxy struct {
	// URL is the page's public URL: https, a host, and a path without a trailing slash. If it is nil, the request's host is
	// used.
	URL *url.URL
	// Trusted lists the addresses whose X-Forwarded-For header is trusted. No other forwarding header is read.
	Trusted []netip.Prefix
}

// unwrap restores each request's client address and strips the path of URL, unless the proxy has already stripped it.
func (p Proxy) unwrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, handler := r.Context(), next
		if p.URL != nil {
			ctx = api.WithPageURL(ctx, p.URL.String())
			switch path := p.URL.Path; {
			case path == "":
			case r.URL.Path == path: // the page's links are relative
				handler = http.RedirectHandler(path+"/", http.StatusSeeOther)
			case strings.HasPrefix(r.URL.Path, path+"/"):
				handler = http.StripPrefix(path, next)
			}
		}
		r = r.WithContext(ctx)
		if peer, err := netip.ParseAddrPort(r.RemoteAddr); err == nil {
			r.RemoteAddr = netip.AddrPortFrom(p.client(peer.Addr(), r.Header.Values("X-Forwarded-For")), peer.Port()).String()
		}
		handler.ServeHTTP(w, r)
	})
}

// client returns the address of the client behind peer. Each proxy appends its own peer's address to the header, so the entries
// are read from the end while they come from a trusted proxy. The client may have forged the rest.
func (p Proxy) client(peer netip.Addr, forwardedFor []string) netip.Addr {
	for list := strings.Join(forwardedFor, ","); p.trusts(peer); {
		comma := strings.LastIndexByte(list, ',')
		entry := strings.TrimSpace(list[comma+1:])
		a, err := netip.ParseAddr(entry)
		if withPort, notWithPort := netip.ParseAddrPort(entry); notWithPort == nil {
			a = withPort.Addr()
		} else if err != nil {
			break
		}
		peer, list = a.Unmap().WithZone(""), list[:max(comma, 0)]
	}
	return peer
}

func (p Proxy) trusts(a netip.Addr) bool {
	return slices.ContainsFunc(p.Trusted, func(t netip.Prefix) bool { return t.Contains(a.Unmap().WithZone("")) })
}
