// Package admin serves the API and the web page over HTTPS.
//
//	/api/v1/…              the operations of node/api, for callers with the required role
//	/api/v1/openapi.json   their OpenAPI description, for anybody with a login or token
//	/metrics               the same as /api/v1/metrics
//	/healthz, …            Config.Open, to anybody
//	/docs/…                the documentation, rendered from Markdown
//	/                      the page: web/src, bundled into web/dist by `go generate`
//
// The page uses nothing but the API.
package admin

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"mime"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// Config is what Serve needs. All fields but Proxy and PinEpoch are required.
type Config struct {
	Service  rpc.WebService
	TLS      *tls.Config
	Identify func(context.Context, api.Caller) context.Context // see rpc.RemoteHandler
	Log      *slog.Logger
	Open     map[string]http.Handler // handlers that need no login, by pattern
	Proxy    Proxy
	// PinEpoch is called at the start of each request of the API. The response is withheld once check returns an error.
	PinEpoch func(context.Context) (_ context.Context, check func() error)
}

// Limits for untrusted clients.
const (
	headerTimeout = 10 * time.Second // includes the TLS handshake
	bodyTimeout   = 10 * time.Second // time to read the body of an unauthenticated request
	maxHeader     = 32 << 10         // bytes
	maxFrame      = 16 << 10         // maximum bytes per HTTP/2 frame; each connection buffers this much, and maxUnread
	maxUnread     = 128 << 10        // maximum bytes of unread request bodies
)

// Serve answers requests on l until ctx ends, and closes l.
func Serve(ctx context.Context, l net.Listener, cfg Config) error {
	stopping, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	conns := limitConnections(l)
	srv := &http.Server{
		Handler:           endReads(ctx, Handler(cfg)),
		TLSConfig:         conns.limitHTTP2(cfg.TLS),
		ReadHeaderTimeout: headerTimeout,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    maxHeader,
		HTTP2: &http.HTTP2Config{
			MaxConcurrentStreams:          32,
			MaxReadFrameSize:              maxFrame,
			MaxReceiveBufferPerConnection: maxUnread,
			SendPingTimeout:               30 * time.Second,
			WriteByteTimeout:              30 * time.Second,
		},
		BaseContext: func(net.Listener) context.Context { return stopping },
		// Mostly browsers that distrust the certificate.
		ErrorLog: slog.NewLogLogger(cfg.Log.Handler(), slog.LevelDebug),
	}
	defer srv.Close() // closes the remaining connections, even if the listener has failed
	served := make(chan error, 1)
	go func() { served <- srv.ServeTLS(redirectingListener{conns}, "", "") }()
	select {
	case err := <-served:
		return fmt.Errorf("admin port: %w", err)
	case <-ctx.Done():
	}
	// A request that has stopped the gateway still gets its response.
	grace, cancel := context.WithTimeout(stopping, time.Second)
	defer cancel()
	_ = srv.Shutdown(grace) // fails if requests take longer
	if err := <-served; !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("admin port: %w", err)
	}
	return nil
}

// endReads cancels GET requests as soon as ctx ends, so that no stream delays shutdown.
func endReads(ctx context.Context, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			reading, cancel := context.WithCancel(r.Context())
			defer cancel()
			defer context.AfterFunc(ctx, cancel)()
			r = r.WithContext(reading)
		}
		next.ServeHTTP(w, r)
	})
}

// contentSecurityPolicy lets the page load its own files and call its own gateway, and nothing else.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// Handler returns the handler that Serve uses.
func Handler(cfg Config) http.Handler {
	operations := rpc.RemoteHandler(cfg.Service, cfg.Identify, cfg.Log)
	if cfg.PinEpoch != nil {
		operations = pinEpoch(operations, cfg.PinEpoch)
	}
	mux := newMux(cfg.Open)
	mux.Handle("/api/", http.StripPrefix("/api", operations))
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) { // Prometheus's default path
		r = r.Clone(r.Context())
		r.URL.Path = "/v1/metrics"
		r.URL.RawPath = ""
		operations.ServeHTTP(w, r)
	})
	mux.HandleFunc("GET /api/v1/openapi.json", func(w http.ResponseWriter, r *http.Request) {
		if _, err := cfg.Service.Authenticate(r.Context(), rpc.TokenOf(r)); err != nil {
			rpc.Refuse(w, err)
			return
		}
		w.Header().Set("Content-Type", "application/openapi+json")
		_, _ = w.Write(openAPI) // fails only if the client has disconnected
	})
	mux.Handle("/docs/", serveFiles(docFiles))
	mux.Handle("/", serveFiles(pageFiles))

	sameOrigin := http.NewCrossOriginProtection()
	sameOrigin.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		rpc.Refuse(w,
			fault.Errorf(fault.Forbidden, "use the gateway's own page", "the request comes from another site"))
	}))
	if u := cfg.Proxy.URL; u != nil { // the proxy may send another Host
		_ = sameOrigin.AddTrustedOrigin("https://" + u.Host) // fails only without a host
	}
	next := cfg.Proxy.unwrap(sameOrigin.Handler(mux))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentSecurityPolicy)
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("Cache-Control", "no-store")
		if r.ContentLength != 0 {
			if _, err := cfg.Service.Authenticate(r.Context(), rpc.TokenOf(r)); err != nil {
				_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(bodyTimeout)) // fails only in tests
			}
		}
		next.ServeHTTP(w, r)
	})
}

// maxConnections limits the memory and file descriptors that clients of the admin port can consume.
const maxConnections = 512

// fairListener keeps at most maxConnections connections open. At the limit, it finds the host with the most connections
// and closes that host's oldest connection. One host's idle connections therefore cannot lock other hosts out.
type fairListener struct {
	net.Listener
	mu     sync.Mutex                   // guards the fields below
	byHost map[netip.Prefix][]*fairConn // the oldest first
	open   int
}

type fairConn struct {
	net.Conn
	l    *fairListener
	host netip.Prefix
}

func limitConnections(l net.Listener) *fairListener {
	return &fairListener{Listener: l, byHost: map[netip.Prefix][]*fairConn{}}
}

func (l *fairListener) Accept() (net.Conn, error) {
	inner, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	from, _ := netip.ParseAddrPort(inner.RemoteAddr().String())
	addr := from.Addr().Unmap()
	host, _ := addr.Prefix(min(addr.BitLen(), 64)) // one IPv6 host can have any address of a /64
	c := &fairConn{Conn: inner, l: l, host: host}
	if victim := l.add(c); victim != nil {
		_ = victim.Close()
	}
	return c, nil
}

// add registers c and returns the connection to close to make room for it, if any.
func (l *fairListener) add(c *fairConn) (victim *fairConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.open >= maxConnections {
		most := 0
		for _, conns := range l.byHost {
			if len(conns) > most {
				most = len(conns)
				victim = conns[0]
			}
		}
	}
	l.byHost[c.host] = append(l.byHost[c.host], c)
	l.open++
	return victim
}

// maxHTTP2 limits the connections that speak HTTP/2. Each may hold many requests in memory, and an HTTP/1 connection
// only one.
const maxHTTP2 = 32

// limitHTTP2 returns a copy of config that offers HTTP/2 only while at most maxHTTP2 connections are open. It replaces
// GetConfigForClient.
func (l *fairListener) limitHTTP2(config *tls.Config) *tls.Config {
	both, http1 := config.Clone(), config.Clone()
	http1.NextProtos = slices.DeleteFunc(slices.Clone(config.NextProtos), func(p string) bool { return p == "h2" })
	both.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.open > maxHTTP2 {
			return http1, nil
		}
		return nil, nil // keeps the configuration
	}
	return both
}

func (c *fairConn) Close() error {
	l := c.l
	l.mu.Lock()
	if i := slices.Index(l.byHost[c.host], c); i >= 0 {
		l.open--
		l.byHost[c.host] = slices.Delete(l.byHost[c.host], i, i+1)
		if len(l.byHost[c.host]) == 0 {
			delete(l.byHost, c.host)
		}
	}
	l.mu.Unlock()
	return c.Conn.Close()
}

// plainTimeout is the write and idle timeout of a plain HTTP port.
const plainTimeout = time.Minute

// ServePlain serves routes on l without TLS or authentication until ctx ends, and closes l. routes maps [http.ServeMux]
// patterns to handlers.
func ServePlain(ctx context.Context, l net.Listener, routes map[string]http.Handler, log *slog.Logger) error {
	srv := &http.Server{
		Handler:        newMux(routes),
		ReadTimeout:    headerTimeout,
		WriteTimeout:   plainTimeout,
		IdleTimeout:    plainTimeout,
		MaxHeaderBytes: maxHeader,
		ErrorLog:       slog.NewLogLogger(log.Handler(), slog.LevelDebug),
	}
	defer srv.Close()
	defer context.AfterFunc(ctx, func() { srv.Close() })()
	err := srv.Serve(limitConnections(l))
	if ctx.Err() == nil {
		return fmt.Errorf("plain port: %w", err)
	}
	return nil
}

func newMux(routes map[string]http.Handler) *http.ServeMux {
	mux := http.NewServeMux()
	for pattern, h := range routes {
		mux.Handle(pattern, h)
	}
	return mux
}

// Proxy describes the proxies in front of the admin port. The zero value means no proxy.
type Proxy struct {
	// URL is the page's public URL: https, a host, and a path without a trailing slash. If it is nil, the request's
	// host is used.
	URL *url.URL
	// Trusted lists the addresses whose X-Forwarded-For header is trusted. No other forwarding header is read.
	Trusted []netip.Prefix
	// DeviceBehind returns the device for which this gateway's userspace data plane has opened a connection, if it has.
	// It may be nil.
	DeviceBehind func(from, to netip.AddrPort) (device netip.AddrPort, ok bool)
}

// unwrap returns a handler that restores the real client address of each request. The handler also strips the path of
// p.URL from the request path, unless the proxy has already done so.
func (p Proxy) unwrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx := r.Context()
		handler := next
		if p.URL != nil {
			ctx = rpc.WithPageURL(ctx, p.URL.String())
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
			peer = p.source(ctx, peer)
			client := p.client(peer.Addr(), r.Header.Values("X-Forwarded-For"))
			r.RemoteAddr = netip.AddrPortFrom(client, peer.Port()).String()
		}
		handler.ServeHTTP(w, r)
	})
}

// source returns the device behind the connection of a request, or else the connection's remote address (peer). It must
// precede the check for trusted proxies, which may include this host's own address.
func (p Proxy) source(ctx context.Context, peer netip.AddrPort) netip.AddrPort {
	if local, ok := ctx.Value(http.LocalAddrContextKey).(net.Addr); ok && p.DeviceBehind != nil {
		to, _ := netip.ParseAddrPort(local.String())
		if device, ok := p.DeviceBehind(peer, to); ok {
			return device
		}
	}
	return peer
}

// client returns the address of the real client, given the connection's remote address (peer) and the X-Forwarded-For
// header. Each proxy appends the address from which it received the request. So the header is read backwards, for as
// long as the entries were added by trusted proxies. The client may have forged the earlier entries.
func (p Proxy) client(peer netip.Addr, forwardedFor []string) netip.Addr {
	for list := strings.Join(forwardedFor, ","); p.trusts(peer); {
		comma := strings.LastIndexByte(list, ',')
		a, err := parseForwarded(strings.TrimSpace(list[comma+1:]))
		if err != nil {
			break
		}
		peer = a.Unmap().WithZone("")
		list = list[:max(comma, 0)]
	}
	return peer
}

// parseForwarded returns the address in an entry of X-Forwarded-For, which may have a port.
func parseForwarded(entry string) (netip.Addr, error) {
	if withPort, err := netip.ParseAddrPort(entry); err == nil {
		return withPort.Addr(), nil
	}
	return netip.ParseAddr(entry)
}

func (p Proxy) trusts(a netip.Addr) bool {
	return slices.ContainsFunc(p.Trusted, func(t netip.Prefix) bool { return t.Contains(a.Unmap().WithZone("")) })
}

//go:generate go run -C web -tags lint .

//go:embed web/dist
var dist embed.FS

// openAPI is the OpenAPI document; see package apidoc.
//
//go:embed openapi.json
var openAPI []byte

// pageFile is a file of the page, ready to be sent.
type pageFile struct {
	plain, gzip       []byte
	brotli            []byte // nil if there is no such version
	etag, contentType string
}

func newPageFile(plain []byte, contentType string) pageFile {
	var compressed bytes.Buffer
	z := gzip.NewWriter(&compressed)
	_, _ = z.Write(plain) // writing to memory cannot fail
	_ = z.Close()
	return pageFile{
		plain:       plain,
		gzip:        compressed.Bytes(),
		etag:        fmt.Sprintf(`W/"%.12x"`, sha256.Sum256(plain)),
		contentType: contentType,
	}
}

// pageFiles returns the page's files by URL path. It loads them on first use, so an unused page costs no memory.
var pageFiles = sync.OnceValue(func() map[string]pageFile {
	files := map[string]pageFile{}
	names, _ := fs.Glob(dist, "web/dist/*") // reading an embed.FS cannot fail
	for _, name := range names {
		if path.Ext(name) == ".br" {
			continue
		}
		plain, _ := dist.ReadFile(name)
		contentType := mime.TypeByExtension(path.Ext(name))
		if path.Ext(name) == ".js" { // the Windows registry may map .js to text/plain
			contentType = "text/javascript; charset=utf-8"
		}
		url := "/" + strings.TrimSuffix(path.Base(name), "index.html")
		f := newPageFile(plain, contentType)
		f.brotli, _ = dist.ReadFile(name + ".br") // only the large files have a Brotli version
		files[url] = f
	}
	return files
})

// serveFiles is a handler for the files that the function returns by URL path.
type serveFiles func() map[string]pageFile

func (files serveFiles) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f, ok := files()[r.URL.Path]
	if !ok || (r.Method != http.MethodGet && r.Method != http.MethodHead) {
		http.NotFound(w, r)
		return
	}
	body := f.plain
	h := w.Header()
	h.Set("Content-Type", f.contentType)
	h.Set("Cache-Control", "no-cache") // so that a gateway update shows immediately
	h.Set("ETag", f.etag)
	h.Set("Vary", "Accept-Encoding")
	switch accepted := r.Header.Get("Accept-Encoding"); {
	case f.brotli != nil && strings.Contains(accepted, "br"):
		h.Set("Content-Encoding", "br")
		body = f.brotli
	case strings.Contains(accepted, "gzip"):
		h.Set("Content-Encoding", "gzip")
		body = f.gzip
	}
	r.Header.Del("Range")
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(body))
}
