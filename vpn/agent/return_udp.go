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
	// firstProbe is when UDP is first probed after the client has gone to TCP. The wait doubles up to maxProbeGap.
	firstProbe  = 2 * time.Second
	maxProbeGap = 30 * time.Second
	// probeTimeout limits a probe with its lookup, beyond one round trip.
	probeTimeout = 2 * time.Second

	// A return to UDP has failed if the client is on TCP again within stableUDP. Some firewalls pass a handshake and
	// block the flow later. Each failure costs seconds, so the next return waits longer, up to maxHoldoff.
	stableUDP  = 2 * time.Minute
	maxHoldoff = 15 * time.Minute
)

// udpReturns remembers the client's last return to UDP.
type udpReturns struct {
	last    time.Time
	holdoff time.Duration // the wait that led to it, if the return before had failed
}

// firstWait returns how long a client that has just gone to TCP waits before it probes UDP.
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
				a.logFailure(a.tcp.leaveFor(addr))
				a.logFailure(a.tunnel.sendTo(addr))
				a.doubt.raise()
				break
			}
		}
	}
}

// probeUDP returns a gateway's UDP address that answers.
func (a *Agent) probeUDP(ctx context.Context) (netip.AddrPort, bool) {
	for _, g := range probeTargets(a.store.State().Config.Gateways, a.connection().pong.Gateway) {
		if addr, ok := a.probeGateway(ctx, g); ok {
			return addr, true
		}
	}
	return netip.AddrPort{}, false
}

// probeTargets returns the serving gateway, which needs no proxy, and then another one at random.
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

// probeGateway makes a handshake over UDP as a spare peer, which leaves the session alone, at one of the gateway's addresses.
func (a *Agent) probeGateway(ctx context.Context, g control.Gateway) (netip.AddrPort, bool) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout+a.roundTrip())
	defer cancel()
	addrs, err := a.resolve(ctx, g.Endpoint)
	if err != nil {
		return netip.AddrPort{}, false
	}
	addr := addrs[rand.N(len(addrs))]
	a.tunnel.abandon(g.PublicKey) // a spare peer may have an earlier handshake
	defer a.tunnel.abandon(g.PublicKey)
	return addr, a.tunnel.initiate(g.PublicKey, addr) == nil && a.tunnel.awaitHandshake(ctx, g.PublicKey)
}
