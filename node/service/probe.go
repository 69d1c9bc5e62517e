package service

import (
	"context"
	"net/netip"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/network"
)

// parseProbe reads ADDRESS[:PORT]; "" is zero.
func parseProbe(s string) (netip.AddrPort, error) {
	to := cluster.ParseProbe(s)
	if !to.IsValid() && s != "" {
		return to, api.Errorf(api.Invalid, "give an address for ping, such as 10.99.0.5, or for TCP 10.99.0.5:443 or [fd99::5]:443",
			"probe %.60q is not an address", s)
	}
	return to, nil
}

// parseGatewayProbe is parseProbe for an address that no network vouches for. nil is zero.
func parseGatewayProbe(s *string) (netip.AddrPort, error) {
	if s == nil || *s == "" {
		return netip.AddrPort{}, nil
	}
	to, err := parseProbe(*s)
	a := to.Addr().Unmap()
	if err == nil && (to.Addr().Zone() != "" || !a.IsGlobalUnicast() && !a.IsLoopback() && !(a.Is4() && a.IsLinkLocalUnicast())) {
		err = api.Errorf(api.Invalid, "choose a host that devices need, or the router in front of it", "%.60q cannot be probed", *s)
	}
	return netip.AddrPortFrom(a, to.Port()), err
}

// waitForProbe returns when a gateway has tried the probe in its entry, so that whoever has mistyped it sees that at once. A
// gateway that is down never does.
func (s *Service) waitForProbe(ctx context.Context, r *Running, g cluster.Gateway) {
	for end := time.Now().Add(network.VerdictWait); r.Uplink.State(g) == api.ProbeUnknown && time.Now().Before(end); {
		if g.Node != s.self && !s.sessions.Peer(g.Node).Alive || loop.Sleep(ctx, reportPoll) != nil {
			return
		}
	}
}
