package agent

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"time"

	"gatemesh/node/loop"
	"gatemesh/vpn/agent/control"
)

const (
	// firstProbe is the delay before the first UDP probe after falling back to TCP. The delay doubles up to maxProbeGap.
	firstProbe  = 2 * time.Second
	maxProbeGap = 30 * time.Second
	// probeTimeout plus one round trip limits a UDP probe, including its DNS lookup.
	probeTimeout = 2 * time.Second

	// A return to UDP counts as failed if the client is back on TCP within stableUDP: some firewalls pass the handshake and
	// block the flow later. Each failure costs seconds, so the client backs off, up to maxHoldoff.
	stableUDP  = 2 * time.Minute
	maxHoldoff = 15 * time.Minute
)

// udpReturns holds the backoff state for returning from TCP to UDP.
type udpReturns struct {
	last    time.Time
	holdoff time.Duration // current backoff; 0 if the previous return succeeded
}

// firstWait returns how long to wait before probing UDP after falling back to TCP.
func (u *udpReturns) firstWait(now time.Time) time.Duration {
	if now.Sub(u.last) >= stableUDP {
		u.holdoff = 0
		return firstProbe
	}
	u.holdoff = min(max(2*u.holdoff, maxProbeGap), maxHoldoff)
	return u.holdoff
}

func (a *Agent) onTCP() bool { return isTCP(a.tunnel.clusterPeer().endpoint) }

// returnToUDP probes UDP while the tunnel is on TCP, and moves the tunnel there when a probe succeeds. It runs until ctx ends.
func (a *Agent) returnToUDP(ctx context.Context) {
	for ctx.Err() == nil {
		if !a.onTCP() {
			loop.Wait(ctx, a.transportChanged, nil)
			continue
		}
		for wait := a.returns.firstWait(time.Now()); loop.Sleep(ctx, wait) == nil && a.onTCP(); wait = min(2*wait, maxProbeGap) {
			if addr, ok := a.probeUDP(ctx); ok {
				a.returns.last = time.Now()
				a.logFailure(a.tcp.redirectToUDP(addr))
				a.logFailure(a.tunnel.sendTo(addr))
				a.checkNow.raise()
				break
			}
		}
	}
}

// probeUDP returns the UDP address of a gateway that responds to a probe.
func (a *Agent) probeUDP(ctx context.Context) (netip.AddrPort, bool) {
	for _, g := range probeTargets(a.store.State().Config.Gateways, a.connection().pong.Gateway) {
		if addr, ok := a.probeGateway(ctx, g); ok {
			return addr, true
		}
	}
	return netip.AddrPort{}, false
}

// probeTargets returns the gateways to probe: the serving gateway, which needs no proxy, then one other at random.
func probeTargets(all []control.Gateway, serving string) (targets []control.Gateway) {
	var others []control.Gateway
	for _, g := range all {
		switch {
		case g.Down || g.PublicKey == [32]byte{}:
		case g.Name == serving:
			targets = append(targets, g)
		default:
			others = append(others, g)
		}
	}
	if len(others) > 0 {
		targets = append(targets, others[rand.N(len(others))])
	}
	return targets
}

// probeGateway tries a UDP handshake with a gateway's own key, like a backup peer. This does not affect the session.
func (a *Agent) probeGateway(ctx context.Context, g control.Gateway) (netip.AddrPort, bool) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout+a.roundTrip())
	defer cancel()
	addrs, err := a.resolve(ctx, g.Endpoint)
	if err != nil {
		return netip.AddrPort{}, false
	}
	addr := addrs[rand.N(len(addrs))]
	a.tunnel.abandon(g.PublicKey) // discard any earlier handshake of the backup peer
	defer a.tunnel.abandon(g.PublicKey)
	return addr, a.tunnel.initiate(g.PublicKey, addr) == nil && a.tunnel.awaitHandshake(ctx, g.PublicKey)
}
