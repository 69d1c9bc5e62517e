// Package admin serves the API and the web page over HTTPS.
//
//	/api/v1/…              the operations of node/api, each to those who may call it
//	/api/v1/openapi.json   their description, to anybody with a login or token
//	/metrics               the same as /api/v1/metrics
//	/healthz, …            Config.Open, to anybody
//	/                      the page: web/src, bundled into web/dist by `go generate`
//
// The page uses nothing but the API.
package admin

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"gatemesh/node/api"
)

// Config is what a Server needs. All fields but Proxy are required.
type Config struct {
	Service  api.WebService
	TLS      *tls.Config
	Identify func(context.Context, api.Caller) context.Context // see api.RemoteHandler
	Version  string                                            // of this program
	Log      *slog.Logger
	Open     map[string]http.Handler // handlers that need no login, by pattern
	Proxy    Proxy
}

// Limits for untrusted clients.
const (
	headerTimeout = 10 * time.Second // includes the TLS handshake
	bodyTimeout   = 10 * time.Second // for a caller without a login
	maxHeader     = 32 << 10         // bytes
	maxFrame      = 16 << 10         // bytes per HTTP/2 frame; buffered per connection, like maxUnread
	maxUnread     = 128 << 10        // bytes of unread request bodies
)

// Serve answers requests on l until ctx ends, and closes l.
func Serve(ctx context.Context, l net.Listener, cfg Config) error {
	stopping, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	srv := &http.Server{
		Handler: endReads(ctx, Handler(cfg)), TLSConfig: cfg.TLS,
		ReadHeaderTimeout: headerTimeout, IdleTimeout: time.Minute, MaxHeaderBytes: maxHeader,
		HTTP2: &http.HTTP2Config{
			MaxConcurrentStreams: 32, MaxReadFrameSize: maxFrame, MaxReceiveBufferPerConnection: maxUnread,
			SendPingTimeout: 30 * time.Second, WriteByteTimeout: 30 * time.Second,
		},
		BaseContext: func(net.Listener) context.Context { return stopping },
		ErrorLog:    slog.NewLogLogger(cfg.Log.Handler(), slog.LevelDebug), // mostly browsers that distrust the certificate
	}
	defer srv.Close() // closes the remaining connections, also after l has failed
	served := make(chan error, 1)
	go func() { served <- srv.ServeTLS(limitConnections(l), "", "") }()
	select {
	case err := <-served:
		return fmt.Errorf("admin port: %w", err)
	case <-ctx.Done():
	}
	grace, cancel := context.WithTimeout(stopping, time.Second) // lets the request that caused the stop get its response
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
	operations := api.RemoteHandler(cfg.Service, cfg.Identify, cfg.Log)
	document := sync.OnceValues(func() ([]byte, error) { return describe(cfg.Version) })
	mux := newMux(cfg.Open)
	mux.Handle("/api/", http.StripPrefix("/api", operations))
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) { // Prometheus's default path
		r = r.Clone(r.Context())
		r.URL.Path, r.URL.RawPath = "/v1/metrics", ""
		operations.ServeHTTP(w, r)
	})
	mux.HandleFunc("GET /api/v1/openapi.json", func(w http.ResponseWriter, r *http.Request) {
		var b []byte
		_, err := cfg.Service.Authenticate(r.Context(), api.TokenOf(r))
		if err == nil {
			b, err = document()
		}
		if err != nil {
			api.Refuse(w, err)
			return
		}
		w.Header().Set("Content-Type", "application/openapi+json")
		_, _ = w.Write(b) // fails only if the client has disconnected
	})
	mux.HandleFunc("/", servePage)

	sameOrigin := http.NewCrossOriginProtection()
	sameOrigin.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		api.Refuse(w, api.Errorf(api.Forbidden, "use the gateway's own page", "the request comes from another site"))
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
			if _, err := cfg.Service.Authenticate(r.Context(), api.TokenOf(r)); err != nil {
				_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(bodyTimeout)) // fails only in tests
			}
		}
		next.ServeHTTP(w, r)
	})
}
