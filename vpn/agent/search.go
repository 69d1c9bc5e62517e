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
	// attemptGap is the delay between two attempts, like the Connection Attempt Delay of RFC 8305.
	attemptGap = 250 * time.Millisecond
	// retryWait is the delay between rounds while the device has packets to send, as in standard WireGuard.
	retryWait = 5 * time.Second
	// lookupGrace is how long an attempt waits for a DNS lookup before it also tries the cached addresses.
	lookupGrace = time.Second
	// maxAddresses is how many addresses of one host name are tried.
	maxAddresses = 8
	// roundsPerPort is how many rounds use one source port. A gateway under load binds its cookie to the port.
	roundsPerPort = 4
	// tcpDelay is the head start of UDP.
	tcpDelay = 300 * time.Millisecond
	// tcpResponseWait plus the dial time is how long the first round waits for a response on an open TCP connection.
	tcpResponseWait = time.Second
)

// Reasons for which the client is not connected.
const (
	reasonStarting = "looking for a gateway"
	reasonSilent   = "the gateway has stopped answering; trying the others"
	reasonNoAnswer = "no gateway answers: this device may be disabled or removed, the gateways may be down, or the network may block them"
	reasonRefused  = "a gateway is reached over TCP, but does not answer: this device may be disabled or removed"
	reasonNoPong   = "a gateway completes the handshake, but nothing comes back through the tunnel"
)

// search attempts handshakes with the gateways until a ping is answered. It returns nil when ctx is done.
func (a *Agent) search(ctx context.Context) *control.Pong {
	a.tunnel.bind.searching.Store(true)
	a.logFailure(a.tunnel.setBackupPeers(nil)) // a gateway would react to a backup peer's handshake with its own initiation, out of search order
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

// round is one search round: it sends the same handshake initiation to all endpoints in turn.
type round struct {
	*race
	agent *Agent
	key   key
	// handshake is the cluster peer's peerState.handshake from before the round.
	handshake string

	mu        sync.Mutex // guards the fields below
	initiated bool
	sent      bool  // at least one datagram was sent
	err       error // first lookup or send error

	reachedByTCP bool  // a WebSocket was open
	tcpErr       error // first TCP dial error
}

// try runs the round. It reports whether it ended early because the device woke or its network changed.
//
// TCP normally starts tcpDelay after UDP. But if UDP works in one direction only, or only for handshakes, the UDP attempt always
// consumes the initiation. So every second pass starts with TCP if the previous round reached a gateway over TCP.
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
	r.run(r.pingOnReceive)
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

// attemptTCP connects and sends the initiation. In the first round it gives up early without a response, so that a round that
// starts with TCP follows soon.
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
	if r.note(r.send(addr)); number == 0 && r.wait(tcpResponseWait+time.Since(began)) && !r.answered() {
		r.cancel()
	}
}

// await waits for a late response. Outgoing packets from the device shorten the wait to at most retryWait.
func (r *round) await(wait time.Duration) (interrupted bool) {
	a := r.agent
	a.tap.unanswered.Store(0)
	a.tap.sent.clear()
	start := time.Now()
	timer := time.NewTimer(wait + rand.N(wait/10)) // jitter, for devices that lost power together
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

// pingOnReceive starts pinging when a datagram arrives. Earlier pings would only pile up in WireGuard's queue.
func (r *round) pingOnReceive() {
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-r.agent.tunnel.bind.received:
			r.pingEvery(attemptGap, 3)
		}
	}
}

// attempt sends the initiation to an endpoint. A host name is resolved again; known holds its cached addresses.
func (r *round) attempt(endpoint string, known []netip.AddrPort) {
	if _, err := netip.ParseAddrPort(endpoint); err == nil {
		r.sendToEach(known)
		return
	}
	unresolved, resolved := context.WithCancel(r.ctx)
	defer resolved()
	r.run(func() {
		if loop.Sleep(unresolved, lookupGrace) == nil {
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

// send sends the round's initiation to addr, creating it on the first call.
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
		a.log.Debug("lookup failed", "host", host, "error", err) // debug only: the text varies with the source port
		return nil, fmt.Errorf("cannot look up %s", host)
	}
	var addrs []netip.AddrPort
	for _, ip := range found[:min(len(found), maxAddresses)] {
		addrs = append(addrs, netip.AddrPortFrom(ip.Unmap(), port))
	}
	a.save(func(s *State) {
		resolved := map[string][]netip.AddrPort{}
		maps.Copy(resolved, s.Resolved)
		resolved[endpoint] = slices.SortedFunc(slices.Values(addrs), netip.AddrPort.Compare) // sorted, because DNS rotates the addresses
		s.Resolved = resolved
	})
	return addrs, nil
}
