// Package deviceport is a gateway's TCP port for devices that run our client: HTTP/1.1 over TLS 1.3, open only while it is
// wanted. It serves what is given to Handle, and nothing of the admin API. See docs/client-protocol.md.
//
// Its TLS keys are derived from the cluster's WireGuard keys. So all gateways have the same ones, an eviction brings a key
// that the evicted gateway lacks, and retiring a WireGuard key ends its pin.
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
	retryWait = 5 * time.Second // after the port could not be opened, or the store not be read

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

// State is what the port does. The zero value means that it is closed because it is not wanted.
type State struct {
	Open bool
	Err  error // why it is not open although it may be wanted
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

// Handle serves a pattern of [http.ServeMux] to anybody. A request's body has 16 KiB at most. Its context ends when the
// port closes, and the handler must return then.
func (p *Port) Handle(pattern string, h http.Handler) { p.mux.Handle(pattern, h) }

// Changed tells the Port that the results of Wanted or Secrets may have changed. It does not block.
func (p *Port) Changed() {
	loop.Wake(p.changed)
}

// State returns what the port does now.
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

// refresh reports whether the port is wanted, and then loads its keys.
func (p *Port) refresh() (bool, error) {
	wanted, err := p.cfg.Wanted()
	if err != nil || !wanted {
		return false, err
	}
	return true, p.loadKeys()
}

// serve keeps the port open until it is not wanted or ctx ends, or returns why it has failed. It waits for the handlers.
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

// tlsConfig accepts any key exchange, for reverse proxies. Clients that send secrets insist on X25519MLKEM768.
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
		ErrorLog: slog.NewLogLogger(p.cfg.Log.Handler(), slog.LevelDebug), // failed handshakes of strangers
	}
	server.SetKeepAlivesEnabled(false)
	return server
}
