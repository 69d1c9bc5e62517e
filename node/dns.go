package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/node/network/dns"
	"gatemesh/vpn"
)

// validateDNS checks and normalizes the listen address of the outside DNS server.
func (c *Config) validateDNS() error {
	if c.DNS == "" {
		return nil
	}
	host, port, err := membership.SplitPort(c.DNS)
	a, notIP := netip.ParseAddr(host)
	switch {
	case err != nil || port == 0 || host != "" && notIP != nil:
		return api.Hintf("use --dns ADDRESS:53, --dns :53 or --dns none", "DNS address %.80q is not [ADDRESS]:PORT", c.DNS)
	case hasAddr(c.Virtual, a):
		return api.Hintf(fmt.Sprintf("--dns :%d answers there while this gateway holds it", port), "%s is a virtual address", a)
	}
	c.DNS = net.JoinHostPort(host, fmt.Sprint(port))
	return nil
}

// listenDNS opens the sockets of the outside DNS server. It returns nil if that server is disabled.
func (n *Node) listenDNS() (s *dns.Sockets, err error) {
	if n.cfg.DNS == "" {
		return nil, nil
	}
	s, network := new(dns.Sockets), cmp.Or(n.cfg.Network, mesh.System)
	if s.UDP, err = network.ListenPacket(n.cfg.DNS); err == nil {
		n.onClose("DNS socket", func() error { s.UDP.Close(); return nil }) // may be closed already
		s.TCP, err = network.Listen(n.cfg.DNS)
	}
	if err != nil {
		const hint = "name one address of this host: systemd-resolved uses port 53 at 127.0.0.53, " +
			"and ports below 1024 need root or CAP_NET_BIND_SERVICE"
		return nil, api.Hintf(hint, "cannot answer DNS queries at --dns %s: %w", n.cfg.DNS, err)
	}
	n.onClose("DNS listener", func() error { s.TCP.Close(); return nil })
	return s, nil
}

// openDNS creates the inside and outside DNS servers, and publishes the outside server's address. The gateway's store entry must
// exist.
func (n *Node) openDNS(ctx context.Context, outside *dns.Sockets, engine *vpn.Gateway, peers *mesh.Mesh) (*dns.Server, error) {
	if own, err := n.store.Gateway(n.self); err == nil && own.DNS != n.cfg.DNS {
		err := n.store.EditGateway(ctx, n.self, func(g *cluster.Gateway) { g.DNS = n.cfg.DNS })
		if err != nil && !errors.Is(err, cluster.ErrReadOnly) {
			return nil, fmt.Errorf("write own entry: %w", err)
		}
	}
	return dns.New(dns.Config{
		Self: n.self, Store: n.store, Engine: engine, Mesh: peers, Outside: outside, Loads: n.sessions.Loads,
		Resolve: n.cfg.Resolve, Dial: n.cfg.dialDNS, Log: n.log.With("component", "dns"),
	})
}
