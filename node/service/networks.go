package service

import (
	"cmp"
	"context"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/network"
)

// ListNetworks implements [api.ListNetworks].
func (s *Service) ListNetworks(context.Context) ([]api.Network, error) {
	r := s.running.Load()
	return s.describeNetworks(r)
}

// ShowNetwork implements [api.ShowNetwork].
func (s *Service) ShowNetwork(ctx context.Context, name string) (api.Network, error) {
	all, err := s.ListNetworks(ctx)
	if i := slices.IndexFunc(all, func(n api.Network) bool { return n.Name == name }); i >= 0 {
		return all[i], nil
	}
	return api.Network{}, cmp.Or(err, networkError(name, cluster.ErrNotFound))
}

// AddNetwork implements [api.AddNetwork].
func (s *Service) AddNetwork(ctx context.Context, want api.NewNetwork) (api.Network, error) {
	gateways, err := s.store.Gateways()
	if err != nil {
		return api.Network{}, err
	}
	n, err := parseNetwork(want, gateways)
	if err = cmp.Or(err, checkRouted(n, gateways)); err == nil {
		err = s.changingNetworks(ctx, cluster.NetworkEdits{Put: []cluster.Network{n}}, func() error { return s.store.AddNetwork(ctx, n) })
	}
	if err != nil {
		return api.Network{}, networkError(want.Name, err)
	}
	s.log.Info("network added", "name", n.Name)
	return s.ShowNetwork(ctx, n.Name)
}

// ChangeNetwork implements [api.ChangeNetwork].
func (s *Service) ChangeNetwork(ctx context.Context, name string, c api.NetworkChange) (api.Network, error) {
	gateways, err := s.store.Gateways()
	if err != nil {
		return api.Network{}, err
	}
	edit := func(n *cluster.Network) (err error) {
		want := definitionOf(*n, gateways)
		want.Prefixes, want.Via = *cmp.Or(c.Prefixes, &want.Prefixes), *cmp.Or(c.Via, &want.Via)
		want.Probe, want.Routed = *cmp.Or(c.Probe, &want.Probe), *cmp.Or(c.Routed, &want.Routed)
		if *n, err = parseNetwork(want, gateways); err != nil || c.Via == nil && c.Routed == nil {
			return err
		}
		return checkRouted(*n, gateways)
	}
	var edits cluster.NetworkEdits
	if c.Prefixes != nil {
		edits.Put = []cluster.Network{{Name: name, Prefixes: *c.Prefixes}}
	}
	if err := s.changingNetworks(ctx, edits, func() error { return s.store.EditNetwork(ctx, name, edit) }); err != nil {
		return api.Network{}, networkError(name, err)
	}
	s.log.Info("network changed", "name", name)
	return s.ShowNetwork(ctx, name)
}

// RemoveNetwork implements [api.RemoveNetwork].
func (s *Service) RemoveNetwork(ctx context.Context, name string, force bool) error {
	c, err := s.rules()
	if err != nil {
		return err
	}
	if _, exists := c.Networks[name]; exists && !force {
		err = checkUnnamed(c, c.Rules, name)
	}
	if err == nil {
		err = s.changingNetworks(ctx, cluster.NetworkEdits{Remove: []string{name}}, func() error { return s.store.RemoveNetwork(ctx, name, force) })
	}
	if err != nil {
		return networkError(name, err)
	}
	s.log.Info("network removed", "name", name)
	return nil
}

func parseNetwork(want api.NewNetwork, gateways []cluster.Gateway) (cluster.Network, error) {
	n := cluster.Network{Name: want.Name, Prefixes: want.Prefixes, Routed: want.Routed}
	for _, ref := range want.Via {
		g, err := cluster.MatchGateway(gateways, ref)
		if err != nil {
			return n, gatewayError(ref, err)
		}
		if !slices.Contains(n.Via, g.Node) {
			n.Via = append(n.Via, g.Node)
		}
	}
	probe, err := parseProbe(want.Probe)
	n.Probe = probe
	return n, err
}

// definitionOf is the inverse of parseNetwork. It uses a gateway's ID if the name is ambiguous.
func definitionOf(n cluster.Network, gateways []cluster.Gateway) api.NewNetwork {
	out := api.NewNetwork{Name: n.Name, Prefixes: n.AllPrefixes(), Via: []string{}, Routed: n.Routed}
	for _, id := range n.Via {
		ref := gatewayOf(id, gateways).Name
		if g, _ := cluster.MatchGateway(gateways, ref); g.Node != id {
			ref = id.String()
		}
		out.Via = append(out.Via, ref)
	}
	out.Probe = cluster.ProbeText(n.Probe)
	return out
}

// gatewayOf returns the gateway with the given ID, or the zero Gateway.
func gatewayOf(id cluster.GatewayID, gateways []cluster.Gateway) cluster.Gateway {
	if i := slices.IndexFunc(gateways, func(g cluster.Gateway) bool { return g.Node == id }); i >= 0 {
		return gateways[i]
	}
	return cluster.Gateway{}
}

func checkRouted(n cluster.Network, gateways []cluster.Gateway) error {
	for _, id := range n.Via {
		if g := gatewayOf(id, gateways); n.Routed && !network.CanRoute(g) {
			return api.Errorf(api.Invalid, "use --masquerade, or start that gateway as root with --dataplane tun",
				"network %q cannot be routed via gateway %s, which runs in userspace and can only masquerade", n.Name, g.Name)
		}
	}
	return nil
}
