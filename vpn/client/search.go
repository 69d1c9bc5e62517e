package client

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
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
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
	// roundsPerPort is the number of search rounds before the source port changes. The port is kept that long because
	// the WireGuard cookie from a gateway under load is valid for one port only.
	roundsPerPort = 4
	// tcpDelay is how long the TCP attempts are delayed after the UDP attempts begin.
	tcpDelay = 300 * time.Millisecond
	// tcpResponseWait limits how long the first round waits for a response on an open TCP connection. The time that the
	// dial took is added to this limit.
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
func (a *Client) search(ctx context.Context) *control.Pong {
	a.tunnel.bind.searching.Store(true)
	// backup peers would trigger initiations from gateways, bypassing the search order
	a.logFailure(a.tunnel.setBackupPeers(nil))
	a.tcp.keepOnly(netip.AddrPort{})
	reachedByTCP := false
	for number := 0; ctx.Err() == nil; number++ {
		if number%roundsPerPort == roundsPerPort-1 {
			a.logFailure(a.tunnel.changePort())
		}
		r, interrupted := a.tryUplinks(ctx, number, reachedByTCP)
		if pong := r.winner.Load(); pong != nil {
			a.tunnel.bind.searching.Store(false)
			a.tcp.keepOnly(a.tunnel.clusterPeer().endpoint)
			return pong
		}
		reachedByTCP = r.reachedByTCP
		if ctx.Err() == nil {
			a.setDisconnected(a.blameClock(r.reason()))
			a.roundFailed.raise()
		}
		if interrupted {
			a.tcp.keepOnly(netip.AddrPort{})
			number = -1
		}
	}
	return nil
}

// tryUplinks runs a round on each uplink in turn, until a round succeeds or is interrupted. It returns the finished
// round that has succeeded, or else the one that says most about the failure. Uplinks do not race, because the first
// copy of an initiation that reaches a gateway uses it up, even if that uplink carries nothing back.
func (a *Client) tryUplinks(ctx context.Context, number int, reachedByTCP bool) (best *round, interrupted bool) {
	a.woke.clear()
	a.networkChanged.clear()
	state := a.store.State()
	uplinks := a.readUplinks(state.pass(number))
	for i, u := range uplinks {
		if a.udp.current.Swap(u).Name != u.Name {
			a.tcp.keepOnly(netip.AddrPort{})
		}
		wait := roundWait(number)
		if i < len(uplinks)-1 {
			wait = min(wait, retryWait)
		}
		r := &round{race: a.newRace(ctx), client: a, uplink: u}
		interrupted = r.try(number, reachedByTCP, wait)
		if r.finish() != nil {
			return r, false
		}
		if best == nil || r.reachedByTCP || r.refusal.Load() != nil {
			best = r
		}
		if interrupted || ctx.Err() != nil {
			break
		}
	}
	return best, interrupted
}

// round is one search round on one uplink: it sends the same handshake initiation to all endpoints in turn.
type round struct {
	*race
	client *Client
	uplink *uplink
	key    key
	// handshake is the value of the cluster peer's peerState.handshake before the round began.
	handshake string

	mu        sync.Mutex // guards the fields below
	initiated bool
	sent      bool  // at least one datagram was sent
	err       error // first lookup or send error

	reachedByTCP bool  // a WebSocket was open
	tcpErr       error // first TCP dial error
}

// try runs the round, and waits for a late response. It reports whether the round ended early because the device woke
// from sleep or its network changed.
//
// A round sends the same initiation over UDP and, tcpDelay later, over TCP. The gateway accepts the first copy and
// drops the second as a replay. So if UDP delivers the initiation but cannot carry the session, TCP never gets a
// chance. To cover that case, every other pass through the endpoints (see State.pass) starts with TCP, provided that
// the previous round reached a gateway over TCP.
func (r *round) try(number int, reachedByTCP bool, wait time.Duration) (interrupted bool) {
	a := r.client
	state := a.store.State()
	var endpoints []string
	r.key, endpoints = state.plan(number)
	if !r.wait(a.tunnel.bind.untilNextInitiation()) {
		return false
	}
	r.err = a.tunnel.setClusterKey(r.key)
	if r.err != nil {
		endpoints = nil
	}
	r.handshake = a.tunnel.clusterPeer().handshake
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
	if endpoints != nil {
		r.run(r.attemptLastAddr)
	}
	return r.await(wait)
}

// tryTCP begins an attempt at each TCP endpoint in turn.
func (r *round) tryTCP(endpoints []string, number int) {
	for _, endpoint := range endpoints {
		r.run(func() { r.attemptTCP(r.client.tcp.address(endpoint), number) })
		if !r.wait(attemptGap) {
			return
		}
	}
}

// attemptTCP connects to addr and sends the initiation. In the first round, it ends the round early if no response
// arrives. The search thus gets sooner to a round that tries TCP before UDP (see round.try).
func (r *round) attemptTCP(addr netip.AddrPort, number int) {
	began := time.Now()
	err := r.client.tcp.connect(r.ctx, addr)
	if r.ctx.Err() != nil {
		return
	}
	r.mu.Lock()
	if err == nil {
		r.reachedByTCP = true
	} else if r.tcpErr == nil {
		r.tcpErr = err
	}
	r.mu.Unlock()
	if err != nil {
		return
	}
	r.note(r.send(addr))
	if number == 0 && r.wait(tcpResponseWait+time.Since(began)) && !r.answered() {
		r.cancel()
	}
}

// await waits for a late response. Outgoing packets from the device shorten the wait to at most retryWait.
func (r *round) await(wait time.Duration) (interrupted bool) {
	a := r.client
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
		case <-r.client.tunnel.bind.received:
			r.pingEvery(attemptGap, 3)
		}
	}
}

// attempt sends the initiation to an endpoint. If the endpoint has a host name, the name is resolved again. The known
// slice holds the endpoint's cached addresses.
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
	addrs, err := r.client.resolve(r.ctx, endpoint)
	if err != nil {
		r.note(err)
		<-r.ctx.Done()
		return
	}
	resolved()
	r.sendToEach(addrs)
}

// attemptLastAddr sends the initiation to the address that was used last, if no endpoint leads there any more. A DNS
// filter or a captive portal may have answered the lookups with an address of its own.
func (r *round) attemptLastAddr() {
	// once more after a slow lookup
	for wait := time.Duration(0); wait <= lookupGrace && r.wait(wait); wait += lookupGrace {
		state := r.client.store.State()
		leads := func(endpoint string) bool { return slices.Contains(state.addressesOf(endpoint), state.LastAddr) }
		if state.LastAddr.IsValid() && !slices.ContainsFunc(state.order(), leads) {
			r.sendToEach([]netip.AddrPort{state.LastAddr})
			return
		}
	}
}

func (r *round) sendToEach(addrs []netip.AddrPort) {
	for _, addr := range addrs {
		r.uplink.discoverNAT64(r.ctx, addr.Addr())
		if r.ctx.Err() != nil {
			return
		}
		r.note(r.send(addr))
		if !r.wait(attemptGap) {
			return
		}
	}
}

// send sends the round's initiation to addr, creating it on the first call.
func (r *round) send(addr netip.AddrPort) error {
	t := r.client.tunnel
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
func (r *round) answered() bool { return r.client.tunnel.clusterPeer().handshake != r.handshake }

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
func (a *Client) resolve(ctx context.Context, endpoint string) ([]netip.AddrPort, error) {
	if addr, err := netip.ParseAddrPort(endpoint); err == nil {
		return []netip.AddrPort{addr}, nil
	}
	host, portText, err := net.SplitHostPort(endpoint)
	port, badPort := parseNumber(portText)
	if err := errors.Join(err, badPort); err != nil {
		return nil, fmt.Errorf("endpoint %q: %w", endpoint, err)
	}
	found, err := a.uplink().lookup(ctx, "ip", host)
	if err != nil {
		// logged at debug level only, because the text varies with the source port
		a.log.Debug("lookup failed", "host", host, "error", err)
		return nil, fmt.Errorf("cannot look up %s", host)
	}
	var addrs []netip.AddrPort
	for _, ip := range found {
		addrs = append(addrs, netip.AddrPortFrom(ip.Unmap(), port))
	}
	a.save(func(s *State) {
		resolved := map[string][]netip.AddrPort{}
		maps.Copy(resolved, s.Resolved)
		// sorted, because DNS rotates the addresses
		resolved[endpoint] = slices.SortedFunc(slices.Values(addrs), netip.AddrPort.Compare)
		s.Resolved = resolved
	})
	return addrs, nil
}

const maxFormer = control.MaxFormer

// preferred returns the endpoint that is tried first; "": none.
func (s *State) preferred() string { return cmp.Or(s.Preferred, s.Config.Preferred) }

// gatewayAt returns the name of the gateway to which the addresses of a name lead. It returns "" unless that is exactly
// one gateway, as for a load balancer, a virtual address, or a name that has a further address of the same IP version.
func (s *State) gatewayAt(addrs []netip.AddrPort) string {
	var found []control.Gateway
	for _, g := range s.Config.Gateways {
		own := s.addressesOf(g.Endpoint)
		isOwn := func(a netip.AddrPort) bool { return slices.Contains(own, a) }
		if g.Name != g.Endpoint && slices.ContainsFunc(addrs, isOwn) {
			found = append(found, g)
		}
	}
	if len(found) != 1 {
		return ""
	}
	own := s.addressesOf(found[0].Endpoint)
	for _, a := range addrs {
		sameVersion := func(o netip.AddrPort) bool { return o.Addr().Is4() == a.Addr().Is4() }
		if !slices.Contains(own, a) && slices.ContainsFunc(own, sameVersion) {
			return ""
		}
	}
	return found[0].Name
}

// order returns the distinct endpoints in search order: the preferred endpoint, the gateway list starting at the last
// used gateway, the endpoint from the configuration file, and former gateways.
func (s *State) order() []string {
	list := endpointsOf(s.Config.Gateways)
	list = rotate(list, max(0, slices.Index(list, s.Last)))
	return distinct(slices.Concat([]string{s.preferred()}, list, []string{s.FileEndpoint}, s.Former))
}

// plan returns the cluster key and the endpoint order for a search round, numbered from 0.
//
// Every second pass starts at a later endpoint. Suppose gateway A receives the device's packets but cannot send to the
// device. If A were always tried first, A would always accept the initiation, and the other gateways would drop their
// copies as replays.
func (s *State) plan(round int) (key, []string) {
	keys := s.clusterKeys()
	order := s.order()
	if pass := s.pass(round); pass%2 == 1 {
		order = rotate(order, (pass+1)/2%len(order))
	}
	return keys[round%len(keys)], order
}

// clusterKeys returns the keys in the order in which a search tries them. A key that a thief may have is the last
// resort.
func (s *State) clusterKeys() []key {
	if s.WorkingKey != s.Config.ClusterKey && isExposed(s.WorkingKey, s.Config.Epochs) {
		return []key{s.Config.ClusterKey, s.WorkingKey}
	}
	return slices.Compact([]key{s.WorkingKey, s.Config.ClusterKey})
}

// pass returns how many times each cluster key was tried before the given round.
func (s *State) pass(round int) int { return round / len(s.clusterKeys()) }

// overTCP returns the TCP endpoints for the given UDP endpoints, without duplicates. A gateway's TCP endpoint equals
// its UDP endpoint unless the configuration lists a different one.
func (s *State) overTCP(endpoints []string) []string {
	named := map[string]string{}
	for _, g := range s.Config.Gateways {
		named[g.Endpoint] = cmp.Or(named[g.Endpoint], g.TCP)
	}
	var all []string
	for _, e := range endpoints {
		all = append(all, cmp.Or(named[e], e))
	}
	return distinct(all)
}

// roundWait returns how long a round of the search waits for an answer after its last attempt.
func roundWait(round int) time.Duration {
	switch {
	case round < 2:
		return 2 * time.Second
	case round < 20:
		return retryWait
	}
	return 30 * time.Second
}

// follow replaces the configuration with c. Endpoints that c no longer lists are remembered in s.Former.
func (s *State) follow(c control.Config) {
	listed := endpointsOf(c.Gateways)
	former := slices.DeleteFunc(distinct(slices.Concat(endpointsOf(s.Config.Gateways), s.Former)), func(e string) bool {
		return e == s.FileEndpoint || slices.Contains(listed, e)
	})
	s.Enrolment.Used = s.used()
	s.Ports.add(c)
	c.Pin = s.Ports.Pin
	s.Config = s.FileSettings.fill(c)
	s.Former = former[:min(len(former), maxFormer)]
	order := s.order()
	s.Resolved = maps.Clone(s.Resolved)
	maps.DeleteFunc(s.Resolved, func(e string, _ []netip.AddrPort) bool { return !slices.Contains(order, e) })
}

// use records in s.Last the gateway that was used last. It looks the gateway up by addr. If no gateway has that
// address, as happens behind a load balancer, it looks the gateway up by name.
func (s *State) use(addr netip.AddrPort, name string) {
	if addr.IsValid() && !isTCP(addr) {
		s.LastAddr = addr
	}
	gateways := s.Config.Gateways
	for _, matches := range []func(control.Gateway) bool{
		// an exact match wins over a DNS name shared by all gateways
		func(g control.Gateway) bool { return g.Endpoint == addr.String() },
		func(g control.Gateway) bool { return slices.Contains(s.addressesOf(g.Endpoint), addr) },
		func(g control.Gateway) bool { return g.Name == name },
	} {
		if i := slices.IndexFunc(gateways, matches); i >= 0 {
			s.Last = gateways[i].Endpoint
			return
		}
	}
}

// addressesOf returns the addresses of an endpoint that are known without a lookup.
func (s *State) addressesOf(endpoint string) []netip.AddrPort {
	if addr, err := netip.ParseAddrPort(endpoint); err == nil {
		return []netip.AddrPort{addr}
	}
	return s.Resolved[endpoint]
}

// repairOrder returns the endpoints to try when the current endpoint does not respond. The listed gateways come first.
// The last element is the preferred endpoint, which may be "".
func (s *State) repairOrder() []string {
	list := endpointsOf(s.Config.Gateways)
	return append(rotate(list, max(0, slices.Index(list, s.Last))), s.preferred())
}

// alternatives returns the UDP addresses of the endpoints from repairOrder, except the current address.
func (s *State) alternatives(current netip.AddrPort) []netip.AddrPort {
	var addrs []netip.AddrPort
	for _, endpoint := range s.repairOrder() {
		addrs = append(addrs, s.addressesOf(endpoint)...)
	}
	return slices.DeleteFunc(distinct(addrs), func(a netip.AddrPort) bool { return a == current })
}

// endpointsOf returns the endpoints of the running gateways.
func endpointsOf(gateways []control.Gateway) (endpoints []string) {
	for _, g := range gateways {
		if !g.Down {
			endpoints = append(endpoints, g.Endpoint)
		}
	}
	return endpoints
}

// rotate returns a copy of s that begins at index i and wraps around.
func rotate[T any](s []T, i int) []T { return slices.Concat(s[i:], s[:i]) }

// distinct returns s without repetitions and zero values.
func distinct[T comparable](s []T) []T {
	var zero T
	seen := map[T]bool{zero: true}
	var out []T
	for _, v := range s {
		if !seen[v] {
			seen[v] = true
			out = append(out, v)
		}
	}
	return out
}

// signal is a wake-up channel for one goroutine. Several calls to raise before the goroutine receives result in a
// single wake-up.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) raise() { loop.Wake(s) }

func (s signal) clear() {
	select {
	case <-s:
	default:
	}
}

// race is a set of concurrent attempts that ends with the first answered ping. Earlier attempts keep running when later
// ones start, so a slow path can still win.
type race struct {
	ctx     context.Context
	cancel  context.CancelFunc
	control *control.Client
	group   errgroup.Group
	winner  atomic.Pointer[control.Pong]
	// refusal is why a gateway's response was rejected, such as a different protocol version.
	refusal atomic.Pointer[error]
}

// newRace starts a race. The caller must call finish.
func (a *Client) newRace(ctx context.Context) *race {
	r := &race{control: a.client.Load()}
	r.ctx, r.cancel = context.WithCancel(ctx)
	return r
}

// run calls f in a goroutine. f must return when the race is over.
func (r *race) run(f func()) {
	r.group.Go(func() error {
		f()
		return nil
	})
}

// ping sends a ping and waits for the response in the background until the race is over.
func (r *race) ping() {
	r.run(func() {
		if pong, err := r.control.Ping(r.ctx, 0); err == nil {
			r.winner.CompareAndSwap(nil, &pong)
			r.cancel()
		} else if r.ctx.Err() == nil {
			r.refusal.Store(&err)
		}
	})
}

// wait sleeps for d and reports whether the race is still running.
func (r *race) wait(d time.Duration) bool { return loop.Sleep(r.ctx, d) == nil }

// pingEvery sends n pings and waits for the duration gap after each ping. It reports whether the race is still running.
func (r *race) pingEvery(gap time.Duration, n int) bool {
	for range n {
		r.ping()
		if !r.wait(gap) {
			return false
		}
	}
	return true
}

// finish ends the race and returns the first pong, or nil.
func (r *race) finish() *control.Pong {
	r.cancel()
	_ = r.group.Wait() // run returns no errors
	return r.winner.Load()
}
