package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/node/loop"
	"gatemesh/vpn/agent/control"
)

const (
	// attemptGap is the time between two attempts, as the Connection Attempt Delay of RFC 8305.
	attemptGap = 250 * time.Millisecond
	// retryWait is the wait between rounds while the device has packets to send: that of any WireGuard client.
	retryWait = 5 * time.Second
	// lookupPatience is how long an attempt waits for a lookup before it also tries the addresses of the last one.
	lookupPatience = time.Second
	// maxAddresses is how many addresses of one host name are tried.
	maxAddresses = 8
	// roundsPerPort is how many rounds use one source port. A gateway under load binds its cookie to the port.
	roundsPerPort = 4
	// tcpDelay is the head start of UDP.
	tcpDelay = 300 * time.Millisecond
	// tcpPatience is how long the first round waits for a response once a connection is open, beyond the time that opening took.
	tcpPatience = time.Second
)

// Reasons for which the client is not connected.
const (
	reasonStarting = "looking for a gateway"
	reasonSilent   = "the gateway has stopped answering; trying the others"
	reasonNoAnswer = "no gateway answers: this device may be disabled or removed, the gateways may be down, or the network may block them"
	reasonRefused  = "a gateway is reached over TCP, but does not answer: this device may be disabled or removed"
	reasonNoPong   = "a gateway completes the handshake, but nothing comes back through the tunnel"
)

// search makes handshakes until a ping is answered. It returns nil when ctx ends.
func (a *Agent) search(ctx context.Context) *control.Pong {
	a.tunnel.bind.searching.Store(true)
	a.logFailure(a.tunnel.setSpares(nil)) // a gateway would answer their handshakes with one of its own, out of order
	a.tcp.keepOnly(netip.AddrPort{})
	reachedByTCP := false
	for number := 0; ctx.Err() == nil; number++ {
		if number%roundsPerPort == roundsPerPort-1 {
			a.logFailure(a.tunnel.changePort())
		}
		r := &round{race: a.newRace(ctx), agent: a}
		interrupted := r.try(number, reachedByTCP)
		if pong := r.finish(); pong != nil {
			a.tunnel.bind.searching.Store(false)
			a.tcp.keepOnly(a.tunnel.clusterPeer().endpoint)
			return pong
		}
		reachedByTCP = r.reachedByTCP
		if ctx.Err() == nil {
			a.setDisconnected(r.reason())
			a.roundFailed.raise()
		}
		if interrupted {
			a.tcp.keepOnly(netip.AddrPort{})
			number = -1
		}
	}
	return nil
}

// round offers one initiation to all endpoints in turn.
type round struct {
	*race
	agent *Agent
	key   key
	// handshake is that of the cluster's peer before the round. See peerState.
	handshake string

	mu        sync.Mutex // guards the fields below
	initiated bool
	sent      bool  // at least one datagram has left
	err       error // the first failure to look up or to send

	reachedByTCP bool  // a WebSocket was open
	tcpErr       error // the first failure to connect
}

// try runs the round. It reports whether it ended early because the device woke or its network changed.
//
// TCP follows UDP by tcpDelay. But if UDP passes in one direction only, or only for handshakes, it uses up the initiation
// every time. So every second pass begins with TCP, if a gateway was reached by TCP in the round before.
func (r *round) try(number int, reachedByTCP bool) (interrupted bool) {
	a := r.agent
	state := a.store.State()
	var endpoints []string
	r.key, endpoints = state.plan(number)
	if !r.wait(a.tunnel.bind.untilNextInitiation()) {
		return false
	}
	if r.err = a.tunnel.setClusterKey(r.key); r.err != nil {
		endpoints = nil
	}
	r.handshake = a.tunnel.clusterPeer().handshake
	a.woke.clear()
	a.networkChanged.clear()
	r.run(r.pingWhenHeard)
	overTCP := state.overTCP(state.order())
	switch {
	case endpoints == nil:
	case reachedByTCP && state.pass(number)%2 == 1:
		r.tryTCP(overTCP, number)
	default:
		r.run(func() {
			if r.wait(tcpDelay) {
				r.tryTCP(overTCP, number)
			}
		})
	}
	for _, endpoint := range endpoints {
		if r.ctx.Err() != nil {
			return false
		}
		r.run(func() { r.attempt(endpoint, state.addressesOf(endpoint)) })
		r.wait(attemptGap)
	}
	return r.await(roundWait(number))
}

// tryTCP begins an attempt at each TCP endpoint in turn.
func (r *round) tryTCP(endpoints []string, number int) {
	for _, endpoint := range endpoints {
		r.run(func() { r.attemptTCP(r.agent.tcp.address(endpoint), number) })
		if !r.wait(attemptGap) {
			return
		}
	}
}

// attemptTCP connects and sends the initiation. It ends the first round if no response comes, so that TCP goes first soon.
func (r *round) attemptTCP(addr netip.AddrPort, number int) {
	began := time.Now()
	err := r.agent.tcp.connect(r.ctx, addr)
	if r.ctx.Err() != nil {
		return
	}
	r.mu.Lock()
	r.reachedByTCP, r.tcpErr = r.reachedByTCP || err == nil, cmp.Or(r.tcpErr, err)
	r.mu.Unlock()
	if err != nil {
		return
	}
	if r.note(r.send(addr)); number == 0 && r.wait(tcpPatience+time.Since(began)) && !r.answered() {
		r.cancel()
	}
}

// await waits for a late answer. Packets of the device shorten a long wait to retryWait.
func (r *round) await(wait time.Duration) (interrupted bool) {
	a := r.agent
	a.tap.unanswered.Store(0)
	a.tap.sent.clear()
	start := time.Now()
	timer := time.NewTimer(wait + rand.N(wait/10)) // devices that lost power together must not retry together
	defer timer.Stop()
	for {
		select {
		case <-a.tap.sent:
			timer.Reset(min(wait, retryWait) - time.Since(start))
		case <-a.networkChanged:
			return true
		case <-a.woke:
			return true
		case <-timer.C:
			return false
		case <-r.ctx.Done():
			return false
		}
	}
}

// pingWhenHeard pings once a datagram has arrived. Earlier pings would only pile up in WireGuard's queue.
func (r *round) pingWhenHeard() {
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-r.agent.tunnel.bind.received:
			r.pingEvery(attemptGap, 3)
		}
	}
}

// attempt tries an endpoint. A host name is looked up again; known are its addresses from the last time.
func (r *round) attempt(endpoint string, known []netip.AddrPort) {
	if _, err := netip.ParseAddrPort(endpoint); err == nil {
		r.sendToEach(known)
		return
	}
	unresolved, resolved := context.WithCancel(r.ctx)
	defer resolved()
	r.run(func() {
		if loop.Sleep(unresolved, lookupPatience) == nil {
			r.sendToEach(known)
		}
	})
	addrs, err := r.agent.resolve(r.ctx, endpoint)
	if err != nil {
		r.note(err)
		<-r.ctx.Done()
		return
	}
	resolved()
	r.sendToEach(addrs)
}

func (r *round) sendToEach(addrs []netip.AddrPort) {
	for _, addr := range addrs {
		if r.note(r.send(addr)); !r.wait(attemptGap) {
			return
		}
	}
}

// send sends the round's initiation, which it makes for the first address.
func (r *round) send(addr netip.AddrPort) error {
	t := r.agent.tunnel
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.answered() {
		return nil
	}
	if !r.initiated {
		if err := t.initiate(r.key, addr); err != nil {
			return err
		}
		r.initiated = true
	}
	if err := t.bind.sendInitiation(addr); err != nil {
		return fmt.Errorf("cannot send to %v: %w", addr, err)
	}
	r.sent = true
	return nil
}

// answered reports whether a handshake was completed during the round.
func (r *round) answered() bool { return r.agent.tunnel.clusterPeer().handshake != r.handshake }

func (r *round) note(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil {
		r.err = err
	}
}

// reason says why a finished round has failed.
func (r *round) reason() string {
	switch refusal := r.refusal.Load(); {
	case refusal != nil:
		return (*refusal).Error()
	case r.answered():
		return reasonNoPong
	case r.reachedByTCP:
		return reasonRefused
	}
	reason := reasonNoAnswer
	if !r.sent && r.err != nil {
		reason = r.err.Error()
	}
	if r.tcpErr != nil {
		reason += "; over TCP: " + r.tcpErr.Error()
	}
	return reason
}

// resolve returns the addresses of an endpoint. It looks a host name up, and saves the result.
func (a *Agent) resolve(ctx context.Context, endpoint string) ([]netip.AddrPort, error) {
	if addr, err := netip.ParseAddrPort(endpoint); err == nil {
		return []netip.AddrPort{addr}, nil
	}
	host, portText, err := net.SplitHostPort(endpoint)
	port, badPort := parseNumber(portText)
	if err := errors.Join(err, badPort); err != nil {
		return nil, fmt.Errorf("endpoint %q: %w", endpoint, err)
	}
	found, err := a.options.Lookup(ctx, "ip", host)
	if err != nil || len(found) == 0 {
		a.log.Debug("lookup failed", "host", host, "error", err) // its text changes with each source port
		return nil, fmt.Errorf("cannot look up %s", host)
	}
	var addrs []netip.AddrPort
	for _, ip := range found[:min(len(found), maxAddresses)] {
		addrs = append(addrs, netip.AddrPortFrom(ip.Unmap(), port))
	}
	a.save(func(s *State) {
		resolved := map[string][]netip.AddrPort{}
		maps.Copy(resolved, s.Resolved)
		resolved[endpoint] = slices.SortedFunc(slices.Values(addrs), netip.AddrPort.Compare) // DNS rotates them
		s.Resolved = resolved
	})
	return addrs, nil
}
