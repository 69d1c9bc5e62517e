package service

import (
	"context"
	"fmt"
	"strings"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/session"
)

// dependents is a count of the devices that depend on one gateway.
type dependents struct {
	certain, uncertain int
	expires            time.Time
}

// checkDependents warns of devices that would be cut off if one gateway failed. The count is cached (see cacheTTL), because it
// reads every session and each `device add` requests the status.
func (s *Service) checkDependents() []api.Check {
	d := s.dependents.Load()
	if begin := time.Now(); d == nil || !begin.Before(d.expires) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*pollWait)
		defer cancel()
		certain, uncertain := s.sessions.Dependents(ctx)
		d = &dependents{certain, uncertain, begin.Add(cacheTTL(time.Since(begin)))}
		s.dependents.Store(d)
	}
	if d.certain+d.uncertain == 0 {
		return nil
	}
	hint := "`gatemesh device list` marks them; most need a new file, and `gatemesh device show NAME` says which kind"
	if b := s.sessions.BalancerOf(s.self); b.Address != "" && !b.Checked {
		hint = session.HealthCheckHint
	}
	return []api.Check{{Name: "failover", Result: api.Warn, Text: d.String(), Hint: hint}}
}

func (d dependents) String() string {
	text := fmt.Sprintf("%d devices depend on one gateway", d.certain)
	switch {
	case d.certain == 0 && d.uncertain == 1:
		return "1 device may depend on one gateway"
	case d.certain == 0:
		return fmt.Sprintf("%d devices may depend on one gateway", d.uncertain)
	case d.certain == 1:
		text = "1 device depends on one gateway"
	}
	if d.uncertain > 0 {
		text += fmt.Sprintf(", and %d more may", d.uncertain)
	}
	return text
}

// checkProxies warns of gateways to which this gateway cannot proxy packets.
func (s *Service) checkProxies(r *Running) []api.Check {
	gateways, err := s.store.Gateways()
	if err != nil {
		return []api.Check{{Name: "proxies", Result: api.Fail, Text: err.Error()}}
	}
	var names []string
	for _, g := range gateways {
		p := s.sessions.Peer(g.Node)
		if g.Node != s.self && p.Alive && p.Serving && g.HasGatewayKey() && (!s.sessions.CanProxy(g.Node) || r.Paths.IsSilent(g.Node)) {
			names = append(names, g.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []api.Check{{
		Name: "proxies", Result: api.Warn,
		Text: fmt.Sprintf("no answer from the WireGuard port of %s: devices without backup gateways are not sent there", strings.Join(names, ", ")),
		Hint: "allow UDP between the gateways' mesh addresses on their --listen ports",
	}}
}
