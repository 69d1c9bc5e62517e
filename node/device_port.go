package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership"
	"gatemesh/node/session/deviceport"
	"gatemesh/vpn"
	"gatemesh/vpn/agent/control"
)

// Special values of Config.TCP.
const (
	TCPAuto = "auto" // same number as the WireGuard port; open only while the cluster needs it
	TCPOff  = cluster.TCPOff
)

// validateTCP checks and normalizes the addresses of the device port.
func (c *Config) validateTCP() error {
	if c.TCPPublic != "" {
		host, port, _ := membership.SplitPort(c.TCPPublic)
		if port == 0 || len(host) > 253 || membership.CheckPublic(c.TCPPublic) != nil {
			return api.Hintf("use --tcp-public HOST:PORT as devices reach it", "public TCP address %.80q is not HOST:PORT", c.TCPPublic)
		}
	}
	if c.TCP = cmp.Or(c.TCP, TCPAuto); c.TCP == TCPAuto || c.TCP == TCPOff {
		return nil
	}
	host, port, err := membership.SplitPort(c.TCP)
	if _, notAddr := netip.ParseAddr(host); err != nil || port == 0 || host != "" && host != "localhost" && notAddr != nil {
		return api.Hintf("use --tcp :443, --tcp ADDRESS:PORT, --tcp auto or --tcp off", "TCP address %.80q is not [ADDR]:PORT", c.TCP)
	}
	c.TCP = net.JoinHostPort(host, strconv.Itoa(int(port)))
	return nil
}

// publishedTCP returns the value of cluster.Gateway.TCP.
func (c *Config) publishedTCP() string {
	switch {
	case c.TCP == TCPOff:
		return cluster.TCPOff
	case c.TCPPublic != "" || c.TCP == TCPAuto:
		return c.TCPPublic
	}
	_, port, _ := membership.SplitPort(c.TCP) // already validated
	return fmt.Sprintf(":%d", port)
}

// devicePort is the TCP port for devices, and the state that decides whether it is open.
type devicePort struct {
	*deviceport.Port
	cfg     *Config
	store   *cluster.Store
	address string                     // listen address
	clients map[cluster.Key]bool       // devices that run the gatemesh client; nil: not read yet. Only wanted uses it
	changed *loop.Pending[cluster.Key] // devices changed since the last call of wanted
}

// newDevicePort publishes the port's address and returns the port; Run opens it. The gateway's store entry must exist.
func (n *Node) newDevicePort(ctx context.Context, engine *vpn.Gateway) (*devicePort, error) {
	p := &devicePort{cfg: &n.cfg, store: n.store, address: n.cfg.TCP, changed: loop.NewPending[cluster.Key]()}
	if p.address == TCPAuto {
		p.address = fmt.Sprintf(":%d", engine.Port())
	}
	p.Port = deviceport.New(deviceport.Config{
		Listen: func() (net.Listener, error) { return cmp.Or(n.cfg.Network, mesh.System).Listen(p.address) },
		Wanted: p.wanted, Secrets: p.secrets, Log: n.log.With("component", "deviceport"),
	})
	p.Handle(deviceport.TunnelPattern, deviceport.TunnelHandler(func(source netip.AddrPort, send func([][]byte)) deviceport.Stream {
		return engine.OpenStream(source, send)
	}))
	p.Handle(control.DevicePattern, control.DeviceHandler(n.service.AnswerDevice))
	n.store.Subscribe(p.onChange)
	if own, err := n.store.Gateway(n.self); err == nil && own.TCP != n.cfg.publishedTCP() {
		err := n.store.EditGateway(ctx, n.self, func(g *cluster.Gateway) { g.TCP = n.cfg.publishedTCP() })
		if err != nil && !errors.Is(err, cluster.ErrReadOnly) {
			return nil, fmt.Errorf("write own entry: %w", err)
		}
	}
	return p, nil
}

// onChange is called by the store after each commit. It does not block.
func (p *devicePort) onChange(refs []cluster.Ref) {
	if p.cfg.TCP == TCPAuto {
		p.changed.Add(cluster.DeviceKeys(refs)...)
	}
	p.Changed()
}

// wanted implements deviceport.Config.Wanted. With an explicitly configured address the port is always open.
func (p *devicePort) wanted() (bool, error) {
	if p.cfg.TCP != TCPAuto {
		return p.cfg.TCP != TCPOff, nil
	}
	if p.hasClients() {
		return true, nil
	}
	return p.store.HasEnrolKeys()
}

// hasClients reports whether any device runs the gatemesh client. The first call reads all devices, later calls only the changed
// ones.
func (p *devicePort) hasClients() bool {
	changed := p.changed.Take()
	if p.clients == nil {
		p.clients = map[cluster.Key]bool{}
		changed = p.store.DevicesWhere(func(d *cluster.DeviceRecord) bool { return d.File.Client != nil })
	}
	for _, k := range changed {
		if delete(p.clients, k); p.store.DeviceFile(k).Client != nil {
			p.clients[k] = true
		}
	}
	return len(p.clients) > 0
}

// secrets implements deviceport.Config.Secrets.
func (p *devicePort) secrets() (secrets [][32]byte, err error) {
	keys, err := p.store.WireGuardKeys()
	for _, k := range keys {
		secrets = append(secrets, k.Secret)
	}
	return secrets, err
}

// check implements service.Running.CheckDevicePort. It returns nil while the port is not needed.
func (p *devicePort) check() []api.Check {
	switch s := p.State(); {
	case s.Err != nil:
		return []api.Check{{
			Name: api.DevicePortCheck, Result: api.Warn,
			Text: fmt.Sprintf("clients cannot enrol here, or connect where UDP is blocked: %v", s.Err),
			Hint: "the gateway keeps trying; or choose another port with --tcp, or none with --tcp off",
		}}
	case s.Open:
		return []api.Check{{Name: api.DevicePortCheck, Result: api.OK, Text: "listening for clients at TCP " + p.address}}
	}
	return nil
}
