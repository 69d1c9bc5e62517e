package service

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/session"
)

// kindMalformed asks a peer how many malformed datagrams its engine has counted.
const kindMalformed mesh.Method[struct{}, uint64] = "malformed"

// checkBalancer describes the load balancer in front of this gateway, if there is one.
func (s *Service) checkBalancer() []api.Check {
	b := s.sessions.BalancerOf(s.self)
	if b.Address == "" {
		return s.checkSharedAddress()
	}
	c := api.Check{
		Name: "balancer", Result: api.OK,
		Text: fmt.Sprintf("gateways share %s; the setting %s says that a load balancer there checks /readyz", b.Address, cluster.SettingLoadBalancer),
	}
	if !b.Checked {
		c.Result, c.Hint = api.Warn, session.HealthCheckHint
		c.Text = fmt.Sprintf("the load balancer at %s has no health check, so it keeps sending to a failed gateway", b.Address)
	}
	all := []api.Check{c}
	if n := s.sessions.ForgottenFlows(); n > 0 {
		all = append(all, api.Check{
			Name: "balancer flows", Result: api.Warn,
			Text: fmt.Sprintf("each keepalive of %s comes from a new source port: an idle device is unreachable between keepalives", countDevices(n)),
			Hint: "have the load balancer keep UDP flows for longer than the keepalive of 25 s (Traefik: udp.timeout)",
		})
	}
	return all
}

// checkSharedAddress warns if live gateways are configured with the same public address and no setting explains why.
func (s *Service) checkSharedAddress() []api.Check {
	setting, err := s.store.AdminSetting(cluster.SettingLoadBalancer)
	if err != nil || setting != "" || !s.membership.PublicIsGiven() {
		return nil
	}
	settings, err := s.fileSettings()
	if err != nil {
		return nil
	}
	own := settings.gateways.byNode(s.self)
	host, _, _ := net.SplitHostPort(own.Public)
	shares := func(g fileGateway) bool { return g.alive && g.Node != s.self && g.Public == own.Public }
	holds := func(g fileGateway) bool { return slices.Contains(g.Virtual, own.ip) }
	isPublicName := strings.EqualFold(strings.TrimSuffix(host, "."), settings.names.PublicName)
	if isPublicName || !slices.ContainsFunc(settings.gateways, shares) || slices.ContainsFunc(settings.gateways, holds) {
		return nil
	}
	return []api.Check{{
		Name: "balancer", Result: api.Warn,
		Text: fmt.Sprintf("gateways share %s, but no setting says whether that address is a load balancer", own.Public),
		Hint: "run `gatemesh cluster set load-balancer VALUE`: health-checked (a balancer that checks /readyz)," +
			" unchecked (a balancer without a health check) or absent (no balancer)",
	}}
}

// countProbes returns a function that counts the malformed datagrams received at this gateway's public address since this call.
// It includes all gateways behind the same load balancer, since any of them may receive a probe.
func (s *Service) countProbes(ctx context.Context, r *Running) func() uint64 {
	before := s.malformedCounts(ctx, r)
	return func() (arrived uint64) {
		for id, count := range s.malformedCounts(ctx, r) {
			if had, ok := before[id]; ok && count > had {
				arrived += count - had
			}
		}
		return arrived
	}
}

// malformedCounts returns the counts of this gateway, and of the gateways behind the same balancer that answer in time.
func (s *Service) malformedCounts(ctx context.Context, r *Running) map[cluster.GatewayID]uint64 {
	counts := map[cluster.GatewayID]uint64{s.self: r.Engine.Stats().Malformed}
	own := s.sessions.BalancerOf(s.self)
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for _, m := range r.Mesh.Members() {
		if id := cluster.GatewayID(m.ID); own.Address != "" && m.Linked && s.sessions.BalancerOf(id) == own {
			if n, err := kindMalformed.Call(ctx, r.Mesh, m.ID, struct{}{}); err == nil {
				counts[id] = n
			}
		}
	}
	return counts
}

func (s *Service) onMalformed(context.Context, mesh.GatewayID, struct{}) (uint64, error) {
	r, err := s.started()
	if err != nil {
		return 0, err
	}
	return r.Engine.Stats().Malformed, nil
}
