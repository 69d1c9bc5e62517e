package admin

import (
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"gatemesh/node/api"
)

// Proxy describes a reverse proxy in front of the admin port. The zero value: there is none.
type Proxy struct {
	// URL is where browsers find the page: https, a host, and a path without a final slash; nil: where the request was sent.
	URL *url.URL
	// Trusted are the addresses whose X-Forwarded-For counts. No other forwarded header is read.
	Trusted []netip.Prefix
}

// unwrap passes each request on as its client has sent it: from the client's address, and without the path of URL. A proxy
// may have removed that path already.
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

// client returns the address of the client behind peer. Each proxy appends the address of its own peer to the header, so
// the entries are believed from the end, as long as a trusted proxy has written them. The rest is the client's invention.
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
