package agent

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"gatemesh/node/loop"
	"gatemesh/vpn/agent/control"
)

const (
	// answerWait plus one round trip is how long the device's packets may go unanswered before a ping checks the tunnel.
	answerWait = 300 * time.Millisecond
	// idlePing is the ping interval otherwise. WireGuard acknowledges the pong with a keepalive after 10 s, so the next ping
	// comes just before the persistent keepalive would be sent, and replaces it.
	idlePing = 34 * time.Second
	// congestionWait is how long pings may go unanswered while other packets still arrive.
	congestionWait = 5 * time.Second
	// tcpRepairPings is the number of pings sent to each other gateway over TCP. After a failover the successor does not answer
	// the first ping, because it requires a handshake before it trusts the new connection.
	tcpRepairPings = 5
	// tcpRoundTrips is how many round trips a new connection takes: TCP, a proxy, TLS and the upgrade.
	tcpRoundTrips = 4

	// clockPeriod is how often the wall clock is read. A jump of more than sleepGap means that the device has slept.
	clockPeriod = 500 * time.Millisecond
	sleepGap    = 5 * time.Second
)

// Reasons to begin a new search.
var (
	errSilent = errors.New("no gateway responds on the current session; starting a new handshake")
	errSlept  = errors.New("the device has slept; starting a new handshake")
)

// monitor checks the tunnel when packets go unanswered, on request and periodically. It returns errSilent if it cannot repair
// the tunnel.
func (a *Agent) monitor(ctx context.Context) error {
	checked := time.Now()
	for {
		due, sent := checked.Add(idlePing), a.tap.sent
		if since, ok := a.tap.unansweredSince(); ok {
			due, sent = since.Add(answerWait+a.roundTrip()), nil
		}
		if wait := min(time.Until(due), time.Until(checked.Add(idlePing))); wait > 0 {
			select {
			case <-ctx.Done():
				return nil
			case <-sent:
				continue
			case <-time.After(wait):
				continue
			case <-a.checkNow:
			case <-a.networkChanged:
				a.tcp.keepOnly(netip.AddrPort{}) // TCP connections are bound to the old address
				a.logFailure(a.tunnel.announce())
				a.pathChanged.raise()
			}
		}
		clusterKey := a.tunnel.clusterKey()
		pong := a.check(ctx)
		if pong == nil {
			return errSilent
		}
		a.setConnected(*pong, clusterKey)
		checked = time.Now()
	}
}

// check pings the gateway, and tries to repair the path if there is no response. It returns nil if that fails.
func (a *Agent) check(ctx context.Context) *control.Pong {
	r := a.newRace(ctx)
	gap := a.pingGap()
	for start := time.Now(); ; {
		received := a.tap.received.Load()
		down := func() bool { return a.tcp.isDown(a.tunnel.clusterPeer().endpoint) }
		if !r.pingEvery(gap, 1) || !down() && !r.pingEvery(gap, 1) {
			return r.finish()
		}
		if down() || a.tap.received.Load() == received || time.Since(start) >= congestionWait {
			break
		}
	}
	a.setDisconnected(reasonSilent)
	a.repair(r, gap)
	pong := r.finish()
	a.tcp.keepOnly(a.tunnel.clusterPeer().endpoint)
	if a.onTCP() {
		a.checkNow.raise() // the last ping may have made the gateway roam to a connection that is now closed
	}
	return pong
}

// repair pings through each other gateway over the same transport, then from a new source port, until a ping is answered.
// Neither step needs a handshake, because every gateway forwards messages to the session's owner.
func (a *Agent) repair(r *race, gap time.Duration) {
	state, current := a.store.State(), a.tunnel.clusterPeer().endpoint
	others, pings, lastWait := state.alternatives(current), 1, gap-attemptGap
	if isTCP(current) {
		others, pings, lastWait = nil, tcpRepairPings, lastWait+tcpRoundTrips*a.roundTrip()
		for _, endpoint := range state.overTCP(state.repairOrder()) {
			others = append(others, a.tcp.address(endpoint))
		}
		others = slices.DeleteFunc(others, func(addr netip.AddrPort) bool { return addr == current })
	}
	for _, addr := range others {
		a.logFailure(a.tunnel.sendTo(addr))
		if !r.pingEvery(attemptGap/time.Duration(pings), pings) {
			return
		}
	}
	a.logFailure(a.tunnel.sendTo(current))
	if r.wait(lastWait) { // replies to the old port are lost after this
		a.logFailure(a.tunnel.changePort())
		r.pingEvery(gap, 2)
	}
}

// pingGap returns how long to wait for a pong before sending the next ping.
func (a *Agent) pingGap() time.Duration { return min(max(attemptGap, 2*a.roundTrip()), 3*time.Second) }

// watchClock raises a.woke when the wall clock jumps ahead of the monotonic clock. The monotonic clock stops during system
// sleep, so WireGuard would otherwise keep using session keys that the gateway has dropped.
func (a *Agent) watchClock(ctx context.Context) {
	for before := a.options.Now().Round(0); loop.Sleep(ctx, clockPeriod) == nil; {
		now := a.options.Now().Round(0) // without the monotonic reading
		if now.Sub(before) > sleepGap {
			a.woke.raise()
		}
		before = now
	}
}

// awaitSleep returns errSlept when the device wakes.
func (a *Agent) awaitSleep(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-a.woke:
		return errSlept
	}
}
