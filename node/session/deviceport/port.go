// Package deviceport implements a gateway's TCP port for devices that run our client: HTTP/1.1 over TLS 1.3, open only while
// Config.Wanted returns true. It serves the handlers registered with Handle, never the admin API. See docs/client-protocol.md.
//
// The TLS keys are derived from the cluster's WireGuard keys. So all gateways share them, an eviction introduces a key that the
// evicted gateway lacks, and retiring a WireGuard key invalidates its pin.
package deviceport

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
)

const (
	retryWait = 5 * time.Second // after a failure to open the port or read the store

	// Limits of a request. A connection has one request.
	readTimeout  = 10 * time.Second // for the TLS handshake, and again for the request
	writeTimeout = 30 * time.Second // from the end of the request's header
	maxHeader    = 8 << 10          // bytes
	maxBody      = 16 << 10         // bytes
)

// Config is what a Port needs. All fields are required.
type Config struct {
	// Listen opens the TCP port. Tests listen in memory.
	Listen func() (net.Listener, error)
	// Wanted reports whether the port is to be open. Run calls it at its start and after Changed.
	Wanted func() (bool, error)
	// Secrets returns the cluster's valid private WireGuard keys, the current one first.
	Secrets func() ([][32]byte, error)
	Log     *slog.Logger
}

// State is the status of the port. The zero value means that it is closed because it is not wanted.
type State struct {
	Open bool
	Err  error // why the port failed to open
}

// Port is the device port of one gateway.
type Port struct {
	cfg     Config
	mux     *http.ServeMux
	changed chan struct{} // capacity 1
	keys    atomic.Pointer[keyring]
	state   atomic.Pointer[State]
}

// New returns a closed Port.
func New(cfg Config) *Port {
	p := &Port{cfg: cfg, mux: http.NewServeMux(), changed: make(chan struct{}, 1)}
	p.keys.Store(&keyring{})
	p.state.Store(&State{})
	return p
}

// Handle registers a handler for an [http.ServeMux] pattern, without authentication. Request bodies are limited to 16 KiB. The
// request's context is canceled when the port closes, and the handler must then return.
func (p *Port) Handle(pattern string, h http.Handler) { p.mux.Handle(pattern, h) }

// Changed notifies the Port that the results of Wanted or Secrets may have changed. It does not block.
func (p *Port) Changed() {
	loop.Wake(p.changed)
}

// State returns the current status of the port.
func (p *Port) State() State { return *p.state.Load() }

// Run opens and closes the port until ctx ends, and returns nil. After a failure it logs a warning and keeps trying.
func (p *Port) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		wanted, err := p.refresh()
		if wanted && err == nil {
			if err = p.serve(ctx); err == nil {
				continue
			}
		}
		var retry <-chan time.Time
		if before := p.state.Swap(&State{Err: err}); err != nil && ctx.Err() == nil {
			retry = time.After(retryWait)
			if before.Err == nil {
				p.cfg.Log.Warn("device port is not open; the gateway keeps trying", "err", err)
			}
		}
		loop.Wait(ctx, p.changed, retry)
	}
	return nil
}

// refresh reports whether the port is wanted and, if so, loads its keys.
func (p *Port) refresh() (bool, error) {
	wanted, err := p.cfg.Wanted()
	if err != nil || !wanted {
		return false, err
	}
	return true, p.loadKeys()
}

// serve keeps the port open until it is no longer wanted, ctx ends or an error occurs. It waits for all handlers to return.
func (p *Port) serve(ctx context.Context) error {
	l, err := p.cfg.Listen()
	if err != nil {
		return err
	}
	p.state.Store(&State{Open: true})
	p.cfg.Log.Info("device port is open", "addr", l.Addr())
	group, ctx := errgroup.WithContext(ctx)
	var handlers sync.RWMutex // read-locked by each handler: the server does not wait for them
	server := p.newServer(ctx, &handlers)
	group.Go(func() error { return server.Serve(tls.NewListener(limit(l), p.tlsConfig())) })
	group.Go(func() error {
		defer server.Close()
		for loop.Wait(ctx, p.changed, nil) {
			if wanted, err := p.refresh(); !wanted || err != nil { // the keys may be outdated after an error
				return err
			}
		}
		return nil
	})
	err = group.Wait()
	handlers.Lock()
	defer handlers.Unlock()
	if errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return err
}

// tlsConfig accepts any key exchange, to support reverse proxies. Clients that send secrets require X25519MLKEM768 themselves.
func (p *Port) tlsConfig() *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, GetCertificate: p.certificate, SessionTicketsDisabled: true}
}

// connKey is the context key of a request's *conn.
type connKey struct{}

func (p *Port) newServer(ctx context.Context, handlers *sync.RWMutex) *http.Server {
	server := &http.Server{
		Handler: http.MaxBytesHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			handlers.RLock()
			defer handlers.RUnlock()
			if ctx.Err() != nil {
				panic(http.ErrAbortHandler)
			}
			p.mux.ServeHTTP(w, r)
		}), maxBody),
		ReadTimeout: readTimeout, WriteTimeout: writeTimeout, MaxHeaderBytes: maxHeader,
		BaseContext: func(net.Listener) context.Context { return ctx },
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return context.WithValue(ctx, connKey{}, c.(*tls.Conn).NetConn())
		},
		ErrorLog: slog.NewLogLogger(p.cfg.Log.Handler(), slog.LevelDebug), // failed TLS handshakes of unauthenticated clients
	}
	server.SetKeepAlivesEnabled(false)
	return server
}
