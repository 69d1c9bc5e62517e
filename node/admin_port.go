package node

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/certificate"
	"gatemesh/node/membership"
)

const (
	adminRetry   = 15 * time.Second // between tries to listen
	adminRefresh = time.Minute      // between looks at the clock and at the files of the certificate
)

// adminPort keeps the admin port open, its certificates current, and the gateway's entry true about both. What goes wrong
// with it after the start is a warning: devices do not need it.
type adminPort struct {
	cfg          *Config
	self         cluster.Node
	store        *cluster.Store
	mesh         *mesh.Mesh
	dataplane    string
	log          *slog.Logger
	certificates *certificate.Keeper

	changed  chan struct{}             // capacity 1
	listener net.Listener              // nil: not open; used by openAdmin, then by serve
	closed   atomic.Pointer[api.Check] // why the port is not open; nil: it is, or it is off
	url      atomic.Pointer[string]    // "": the port is off or not open

	mu     sync.Mutex // held during update
	logged api.AdminPort
}

// validateAdmin returns an error for an admin port that no host could open.
func (c *Config) validateAdmin() error {
	if c.Admin == "" {
		return nil
	}
	host, port, err := membership.SplitPort(c.Admin)
	if _, bad := netip.ParseAddr(host); err != nil || port == 0 || host != "" && bad != nil && host != "localhost" {
		return api.Hintf("use --admin "+DefaultAdmin+", --admin ADDRESS:PORT or --admin off",
			"admin address %q is not [ADDR]:PORT", c.Admin)
	}
	c.Admin = net.JoinHostPort(host, strconv.Itoa(int(port)))
	return nil
}

// probeAdminPort fails if a port that was asked for is taken, before the gateway joins a cluster. An address that the host
// lacks may still come: by DHCP, with the tunnel, or as a virtual one.
func probeAdminPort(cfg *Config) error {
	if cfg.Admin == "" || cfg.AdminOptional {
		return nil
	}
	l, err := cmp.Or(cfg.Network, mesh.System).Listen(cfg.Admin)
	switch {
	case isAddressMissing(err):
		return nil
	case err != nil:
		return portInUse("TCP", cfg.Admin, "--admin", err)
	}
	return l.Close()
}

// openAdmin opens the admin port if it is wanted and free. The gateway's entry has been written.
func (n *Node) openAdmin(ctx context.Context, peers *mesh.Mesh, dataplane string) (*adminPort, error) {
	p := &adminPort{
		cfg: &n.cfg, self: n.self, store: n.store, mesh: peers, dataplane: dataplane, log: n.log,
		certificates: certificate.New(certificate.Config{Store: n.store, Identity: n.key, Now: n.cfg.Now, Log: n.log}),
		changed:      make(chan struct{}, 1),
	}
	n.store.Subscribe(p.onChange)
	if n.cfg.Admin != "" {
		p.listen()
	}
	if l := p.listener; l != nil {
		n.onClose("admin port", func() error { _ = l.Close(); return nil }) // serve has closed it, if it has run
	}
	return p, p.update(ctx, n.cfg.Admin != "")
}

// listen tries to open the port.
func (p *adminPort) listen() {
	l, err := cmp.Or(p.cfg.Network, mesh.System).Listen(p.cfg.Admin)
	if err != nil {
		p.setClosed(err)
		return
	}
	p.listener = l
	p.closed.Store(nil)
}

// setClosed notes why the port is not open, and warns once.
func (p *adminPort) setClosed(err error) {
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	c := &api.Check{
		Name: "admin", Result: api.Warn, Text: fmt.Sprintf("the web page is not served: TCP port %s: %v", p.cfg.Admin, err),
		Hint: "the gateway keeps trying; or choose another port with --admin, or none with --admin off",
	}
	if p.closed.Swap(c) == nil {
		p.log.Warn("admin port is not open; devices are served without it", "admin", p.cfg.Admin, "err", err, "hint", c.Hint)
	}
}

// serve has answer serve the port whenever it is open, until ctx ends. answer closes the listener.
func (p *adminPort) serve(ctx context.Context, answer func(context.Context, net.Listener, *tls.Config) error) error {
	for p.cfg.Admin != "" {
		if p.listener != nil {
			if err := answer(ctx, p.listener, p.certificates.TLS()); err != nil {
				p.setClosed(err)
				wake(p.changed)
			}
			p.listener = nil
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(adminRetry):
		}
		if p.listen(); p.listener != nil {
			wake(p.changed)
		}
	}
	return nil
}

// onChange is called by the store after each commit. It does not block.
func (p *adminPort) onChange(refs []cluster.Ref) {
	matters := func(r cluster.Ref) bool {
		return r.Kind == "gateway" || r.Kind == "admission" || r.Kind == "key" || r.Kind == "setting"
	}
	if p.cfg.Admin != "" && slices.ContainsFunc(refs, matters) {
		wake(p.changed)
	}
}

// follow updates the certificates and the gateway's entry until ctx ends.
func (p *adminPort) follow(ctx context.Context) error {
	for p.cfg.Admin != "" {
		select {
		case <-ctx.Done():
			return nil
		case <-p.changed:
		case <-time.After(adminRefresh):
		}
		if err := p.update(ctx, true); err != nil && ctx.Err() == nil {
			p.log.Error("update certificates", "err", err)
		}
	}
	return nil
}

// update writes to the gateway's entry what has changed, and then has the certificates follow if they are needed.
func (p *adminPort) update(ctx context.Context, certificates bool) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	own, err := p.store.Gateway(p.self)
	if err != nil && !errors.Is(err, cluster.ErrNotFound) { // the disk has been full since the gateway joined
		return fmt.Errorf("read own entry: %w", err)
	}
	var address string
	var virtual []netip.Addr
	if p.cfg.Admin != "" && p.closed.Load() == nil {
		address = adminURL(p.cfg.Admin, p.mesh.Addrs().Default)
	}
	for _, v := range p.cfg.Virtual {
		virtual = append(virtual, v.Addr())
	}
	edit := func(g *cluster.Gateway) { g.Admin, g.Dataplane, g.Virtual = address, p.dataplane, virtual }
	if err == nil && (own.Admin != address || own.Dataplane != p.dataplane || !slices.Equal(own.Virtual, virtual)) {
		if err := p.store.EditGateway(ctx, p.self, edit); err != nil && !errors.Is(err, cluster.ErrReadOnly) {
			return fmt.Errorf("write own entry: %w", err)
		}
	}
	if edit(&own); certificates {
		if err := p.certificates.Update(ctx, own); err != nil {
			return err
		}
	}
	p.url.Store(&address)
	if is := p.describe(); is != nil && *is != p.logged {
		p.logged = *is
		p.log.Info("web page is served", "url", is.URL, "issuer", is.Issuer, "fingerprint", is.Fingerprint, "authority", is.Authority)
	}
	return nil
}

// adminURL returns where a port is reached that listens at a valid address, on a host that has the address host.
func adminURL(listen string, host netip.Addr) string {
	name, port, _ := membership.SplitPort(listen)
	if a, _ := netip.ParseAddr(name); name == "" || a.IsUnspecified() {
		name = "localhost"
		if host.IsGlobalUnicast() || host.Is4() && host.IsLinkLocalUnicast() { // browsers take no zone in a URL
			name = host.String()
		}
	}
	u := url.URL{Scheme: "https", Host: strings.TrimSuffix(net.JoinHostPort(name, strconv.Itoa(int(port))), ":443")}
	return u.String()
}

// describe is service.Running.Admin.
func (p *adminPort) describe() *api.AdminPort {
	if address := *p.url.Load(); address != "" {
		return p.certificates.Describe(address)
	}
	return nil
}

// authority is service.Running.Authority.
func (p *adminPort) authority(ctx context.Context) (api.Authority, error) {
	if err := p.update(ctx, true); err != nil {
		return api.Authority{}, err
	}
	return p.certificates.Authority()
}

// check is service.Running.CheckAdmin.
func (p *adminPort) check() []api.Check {
	if c := p.closed.Load(); c != nil {
		return []api.Check{*c}
	}
	is := p.describe()
	if is == nil {
		return nil
	}
	text := fmt.Sprintf("the web page is at %s; its certificate is valid until %s", is.URL, is.Expires.Format(time.DateOnly))
	return append([]api.Check{{Name: "admin", Result: api.OK, Text: text}}, p.certificates.Problems()...)
}
