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

// parseProbe parses ADDRESS[:PORT]. It returns the zero value for "".
func parseProbe(s string) (netip.AddrPort, error) {
	to := cluster.ParseProbe(s)
	if !to.IsValid() && s != "" {
		return to, api.Errorf(api.Invalid, "give an address for ping, such as 10.99.0.5, or for TCP 10.99.0.5:443 or [fd99::5]:443",
			"probe %.60q is not an address", s)
	}
	return to, nil
}

// parseGatewayProbe is parseProbe plus a check that the address can be probed, since no network's prefixes constrain it. It
// returns the zero value for nil.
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

// waitForProbe waits until gateway g has run its configured probe, so that a typo is visible immediately. It does not wait for a
// gateway that is down.
func (s *Service) waitForProbe(ctx context.Context, r *Running, g cluster.Gateway) {
	for end := time.Now().Add(network.ProbeSettleTime); r.Uplink.State(g) == api.ProbeUnknown && time.Now().Before(end); {
		if g.Node != s.self && !s.sessions.Peer(g.Node).Alive || loop.Sleep(ctx, reportPoll) != nil {
			return
		}
	}
}
