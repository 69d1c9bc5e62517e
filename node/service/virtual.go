package service

import (
	"fmt"
	"net/netip"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

func (s *Service) virtualAddresses() ([]api.VirtualAddress, error) {
	names, err := s.store.GatewayNames()
	out := []api.VirtualAddress{}
	for _, v := range s.cfg.Virtual.All() {
		a := api.VirtualAddress{Address: v.Addr.String(), Next: []string{}}
		if !v.Holder.IsZero() {
			a.Holder = gatewayName(v.Holder, names)
		}
		for _, n := range v.Next {
			a.Next = append(a.Next, gatewayName(n, names))
		}
		out = append(out, a)
	}
	return out, err
}

// heldBy returns the virtual addresses that a gateway holds.
func (s *Service) heldBy(n cluster.GatewayID) []string {
	held := []string{}
	for _, v := range s.cfg.Virtual.All() {
		if v.Holder == n {
			held = append(held, v.Addr.String())
		}
	}
	return held
}

// checkVirtual reports whether each virtual address works and would survive its holder's failure.
func (s *Service) checkVirtual() (all []api.Check) {
	for _, v := range s.cfg.Virtual.All() {
		c := api.Check{Name: "virtual", Result: api.OK, Text: fmt.Sprintf("%s is held, and another gateway can take it", v.Addr)}
		switch p := s.cfg.Virtual.Problem(v.Addr); {
		case p != nil:
			c.Result, c.Text, c.Hint = api.Fail, p.Message, p.Hint
		case v.Holder.IsZero():
			c.Result, c.Text = api.Warn, fmt.Sprintf("no connected gateway holds virtual address %s", v.Addr)
			c.Hint = "run `gatemesh doctor` at the gateways that were started with it"
		case len(v.Next) == 0:
			c.Result, c.Text = api.Warn, fmt.Sprintf("no second gateway can take virtual address %s", v.Addr)
			c.Hint = "start another gateway on that network with the same --virtual-address"
		}
		all = append(all, c)
	}
	return all
}

// defaultEndpoint returns the default endpoint for configuration files, and the gateway that owns the address. A virtual address
// replaces the host's own address in the same prefix, but not an address that an administrator configured.
func (s *Service) defaultEndpoint(r *Running) (string, cluster.GatewayID) {
	public := s.membership.Self().Public
	own := netip.AddrPortFrom(r.Mesh.Addrs().Default, r.Engine.Port())
	for _, p := range s.cfg.Virtual.Own() {
		if public == own.String() && p.Contains(own.Addr()) {
			return netip.AddrPortFrom(p.Addr(), own.Port()).String(), cluster.GatewayID{}
		}
	}
	return public, s.self
}
