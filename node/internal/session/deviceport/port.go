// Package deviceport implements a gateway's TCP port for devices that run our client: HTTP/1.1 over TLS 1.3, open only
// while Config.Wanted returns true. It serves the handlers registered with Handle, never the admin API. See
// docs/design/client.md.
//
// The TLS keys are derived from the cluster's WireGuard keys. So all gateways share the TLS keys. An eviction creates a
// new WireGuard key, and with it a TLS key that the evicted gateway lacks. Retiring a WireGuard key invalidates the pin
// of the derived TLS key.
package deviceport

import (
	"context"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"hash/maphash"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/wsconn"
)

const (
	retryWait = 5 * time.Second // after a failure to open the port or read the store

	// Limits on a request. Each connection carries only one request.
	readTimeout  = 10 * time.Second // for the TLS handshake, and again for the request
	writeTimeout = 30 * time.Second // from the end of the request's header
	maxHeader    = 8 << 10          // bytes
	maxBody      = 16 << 10         // bytes
)

// Config is what a Port needs. All fields are required.
type Config struct {
	// Listen opens the TCP port. Tests listen in memory.
	Listen func() (net.Listener, error)
	// Wanted reports whether the port should be open. Run calls it on startup and after each call of Changed.
	Wanted func() (bool, error)
	// Secrets returns the cluster's valid private WireGuard keys, the current one first.
	Secrets func() [][32]byte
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

// Handle registers a handler for an [http.ServeMux] pattern, without authentication. Request bodies are limited to 16
// KiB. The request's context is canceled when the port closes, and the handler must then return.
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
		before := p.state.Swap(&State{Err: err})
		if err != nil && ctx.Err() == nil {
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

// serve keeps the port open until it is no longer wanted, ctx ends or an error occurs. It waits for all handlers to
// return.
func (p *Port) serve(ctx context.Context) error {
	l, err := p.cfg.Listen()
	if err != nil {
		return err
	}
	p.state.Store(&State{Open: true})
	p.cfg.Log.Info("device port is open", "addr", l.Addr())
	group, ctx := errgroup.WithContext(ctx)
	var handlers sync.RWMutex // each handler holds a read lock, because the server does not wait for handlers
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

// tlsConfig returns the port's TLS configuration. It accepts any key exchange, so that reverse proxies can connect. A
// client that sends secrets must itself insist on X25519MLKEM768.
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
		ReadTimeout:    readTimeout,
		WriteTimeout:   writeTimeout,
		MaxHeaderBytes: maxHeader,
		BaseContext:    func(net.Listener) context.Context { return ctx },
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return context.WithValue(ctx, connKey{}, c.(*tls.Conn).NetConn())
		},
		// Failed TLS handshakes of unauthenticated clients.
		ErrorLog: slog.NewLogLogger(p.cfg.Log.Handler(), slog.LevelDebug),
	}
	server.SetKeepAlivesEnabled(false)
	return server
}

// tlsKey derives the port's key from a private WireGuard key of the cluster (RFC 5869).
func tlsKey(secret [32]byte) ed25519.PrivateKey {
	seed, _ := hkdf.Key(sha256.New, secret[:], nil, "gatemesh device port 1", ed25519.SeedSize) // the length is valid
	return ed25519.NewKeyFromSeed(seed)
}

// PinOf returns the hash of the TLS key that is derived from a private WireGuard key of the cluster. Clients pin this
// hash.
func PinOf(secret [32]byte) control.Pin {
	info, _ := x509.MarshalPKIXPublicKey(tlsKey(secret).Public()) // an Ed25519 key always encodes
	return sha256.Sum256(info)
}

// newCertificate returns a self-signed certificate that never expires (RFC 5280, section 4.1.2.5).
func newCertificate(secret [32]byte) (*tls.Certificate, error) {
	key := tlsKey(secret)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		NotBefore:    time.Unix(0, 0),
		NotAfter:     time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	template.Subject.CommonName = "gatemesh"
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key) // Ed25519 needs no randomness
	if err != nil {
		return nil, fmt.Errorf("create certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parse certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}

// keyring has a certificate for each valid key, the current one first. It is read only.
type keyring struct {
	secrets      [][32]byte
	certificates []*tls.Certificate
}

// loadKeys replaces the keyring if the cluster's keys have changed.
func (p *Port) loadKeys() error {
	secrets := p.cfg.Secrets()
	if slices.Equal(secrets, p.keys.Load().secrets) {
		return nil
	}
	next := &keyring{secrets: secrets}
	for _, secret := range secrets {
		c, err := newCertificate(secret)
		if err != nil {
			return err
		}
		next.certificates = append(next.certificates, c)
	}
	p.keys.Store(next)
	return nil
}

// certificate returns the certificate that the client selects by server name (SNI), or else the current one.
func (p *Port) certificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	all := p.keys.Load().certificates
	if len(all) == 0 {
		return nil, errors.New("the cluster has no valid key")
	}
	asked := func(c *tls.Certificate) bool { return control.PinOf(c.Leaf).ServerName() == hello.ServerName }
	return all[max(0, slices.IndexFunc(all, asked))], nil
}

// Limits on unauthenticated connections, which carry no device session.
const (
	maxUnauthenticated = 1024 // maximum number open at once

	// Connections are rate limited, because each costs a TLS handshake. Each source address is hashed to a slot, which
	// has a small limit. The number of slots is fixed, which bounds the total rate. A source that has exhausted its
	// slot can still use a shared limit, because many devices may be behind one address. A flood from n other sources
	// hits a given device's slot with a probability of at most n/sourceSlots.
	sourceRate, sourceBurst = 1, 8 // connections per second, and burst size
	sharedRate, sharedBurst = 200, 1024
	sourceSlots             = 1024 // rate limiters, assigned to sources by a keyed hash
)

// listener limits unauthenticated connections. At the limit it closes the oldest connection of the source that has the
// most, so that idle connections cannot lock out other clients.
type listener struct {
	net.Listener
	seed    maphash.Seed
	shared  *rate.Limiter
	sources [sourceSlots]*rate.Limiter // only Accept uses them

	mu              sync.Mutex               // guards the fields below, and conn.closed
	unauthenticated map[netip.Prefix][]*conn // the oldest first
	count           int
}

// conn is an accepted connection.
type conn struct {
	net.Conn
	listener *listener
	from     netip.AddrPort
	closed   bool
}

func limit(l net.Listener) *listener {
	return &listener{
		Listener:        l,
		seed:            maphash.MakeSeed(),
		shared:          rate.NewLimiter(sharedRate, sharedBurst),
		unauthenticated: map[netip.Prefix][]*conn{},
	}
}

// source returns the remote IPv4 address of c, or the /64 of its IPv6 address, because one host can use any address in
// a /64.
func (c *conn) source() netip.Prefix {
	p, _ := c.from.Addr().Prefix(min(c.from.Addr().BitLen(), 64)) // the length is valid
	return p
}

// Accept implements net.Listener. It closes connections that exceed the rates.
func (l *listener) Accept() (net.Conn, error) {
	for {
		inner, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		from, _ := netip.ParseAddrPort(inner.RemoteAddr().String()) // a TCP address
		c := &conn{Conn: inner, listener: l, from: netip.AddrPortFrom(from.Addr().Unmap().WithZone(""), from.Port())}
		if l.allow(c.source()) {
			c.setUnauthenticated(true)
			return c, nil
		}
		_ = inner.Close()
	}
}

func (l *listener) allow(source netip.Prefix) bool {
	own := &l.sources[maphash.Comparable(l.seed, source)%sourceSlots]
	if *own == nil {
		*own = rate.NewLimiter(sourceRate, sourceBurst)
	}
	return (*own).Allow() || l.shared.Allow()
}

// setUnauthenticated sets whether c counts against maxUnauthenticated. It may close another connection to make room.
func (c *conn) setUnauthenticated(anonymous bool) {
	l := c.listener
	source := c.source()
	var evicted *conn
	l.mu.Lock()
	switch i := slices.Index(l.unauthenticated[source], c); {
	case anonymous && i < 0 && !c.closed:
		l.unauthenticated[source] = append(l.unauthenticated[source], c)
		l.count++
		if l.count > maxUnauthenticated {
			evicted = l.oldestOfBusiest()
		}
	case !anonymous && i >= 0:
		l.count--
		l.unauthenticated[source] = slices.Delete(l.unauthenticated[source], i, i+1)
		if len(l.unauthenticated[source]) == 0 {
			delete(l.unauthenticated, source)
		}
	}
	l.mu.Unlock()
	if evicted != nil {
		_ = evicted.Close()
	}
}

// oldestOfBusiest returns the oldest connection of the source with the most unauthenticated connections. l.mu is held.
func (l *listener) oldestOfBusiest() *conn {
	var most []*conn
	for _, conns := range l.unauthenticated {
		if len(conns) > len(most) {
			most = conns
		}
	}
	return most[0]
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.listener.mu.Lock()
	c.closed = true
	c.listener.mu.Unlock()
	c.setUnauthenticated(false)
	return c.Conn.Close()
}

// TunnelPattern is where TunnelHandler is served.
const TunnelPattern = "GET " + wsconn.Path

// tunnelReview is the interval at which a WebSocket is checked for a session. It is closed if two checks in a row find
// none.
const tunnelReview = 5 * time.Second

var errUnused = errors.New("no session uses the connection")

// Stream is the WireGuard engine's end of a WebSocket.
type Stream interface {
	// Receive passes the device's datagrams to the engine.
	Receive(datagrams [][]byte)
	// InUse reports whether an authenticated session uses the connection.
	InUse() bool
	Close()
}

// TunnelHandler returns a handler for a Port that serves WireGuard over WebSocket. It calls open for each connection,
// with a non-blocking function that queues datagrams for the device. A connection counts as unauthenticated while no
// session uses it.
func TunnelHandler(open func(source netip.AddrPort, send func(datagrams [][]byte)) Stream) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connKey{}).(*conn)
		socket, err := wsconn.Accept(w, r, c.Conn)
		if err != nil {
			return
		}
		queue := wsconn.NewQueue()
		stream := open(c.from, queue.Send)
		defer stream.Close()
		group, ctx := errgroup.WithContext(r.Context())
		group.Go(func() error { return reviewTunnel(ctx, c, stream) })
		group.Go(func() error {
			admitted := false
			return socket.Run(ctx, queue, func(datagrams [][]byte) {
				stream.Receive(datagrams)
				// exempt the connection from the limit at once, or a flood could evict it before the next check
				if !admitted && stream.InUse() {
					admitted = true
					c.setUnauthenticated(false)
				}
			})
		})
		_ = group.Wait() // the client reports closed connections
	})
}

// reviewTunnel returns errUnused when no session has used a connection for two reviews.
func reviewTunnel(ctx context.Context, c *conn, stream Stream) error {
	for wasUsed := true; loop.Sleep(ctx, tunnelReview) == nil; {
		used := stream.InUse()
		if !used && !wasUsed {
			return errUnused
		}
		c.setUnauthenticated(!used)
		wasUsed = used
	}
	return nil
}
