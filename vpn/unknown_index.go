package vpn

import (
	"bytes"
	"hash/maphash"
	"net/netip"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

// Limits of the messages passed to Config.Unknown, per second.
const (
	unknownRate  = 2000 // in total
	unknownSlots = 1024 // token buckets, which sources share by hash
	sourceRate   = 50   // per source
	sourceBurst  = 10
	addressRate  = 500 // for all ports of one address, behind a load balancer
	addressBurst = 100
)

// unknownIndexLimiter limits how many messages under unknown receiver indices are reported.
type unknownIndexLimiter struct {
	seed maphash.Seed

	mu        sync.Mutex    // guards the fields below
	lifted    time.Duration // the limits are suspended until this time
	total     tokenBucket
	sources   [unknownSlots]tokenBucket
	addresses [unknownSlots]tokenBucket // used only behind a load balancer
}

func newUnknownIndexLimiter() *unknownIndexLimiter {
	return &unknownIndexLimiter{seed: maphash.MakeSeed()}
}

// allow reports whether one more message from an address may be reported. The hash is keyed, so an attacker cannot choose whose
// limit to share. An IPv6 /64 counts as one address. A load balancer may give all devices one address, so behind a balancer each
// port is a source, and the address has a larger limit.
func (s *unknownIndexLimiter) allow(from netip.AddrPort, behindBalancer bool, now time.Duration) bool {
	address := maphash.Comparable(s.seed, sourceOf(from.Addr())) % unknownSlots
	source := address
	if behindBalancer {
		source = maphash.Comparable(s.seed, from) % unknownSlots
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return now < s.lifted || s.sources[source].take(sourceRate, sourceBurst, now) &&
		(!behindBalancer || s.addresses[address].take(addressRate, addressBurst, now)) &&
		s.total.take(unknownRate, unknownRate/10, now)
}

// ExpectUnknown suspends the rate limits for Config.Unknown for d. Meanwhile Config.Unknown must limit its own work.
func (g *Gateway) ExpectUnknown(d time.Duration) {
	g.unknownIndices.mu.Lock()
	defer g.unknownIndices.mu.Unlock()
	g.unknownIndices.lifted = g.now() + d
}

// reportUnknownIndex passes a transport message with an unknown receiver index to Config.Unknown.
func (g *Gateway) reportUnknownIndex(m []byte, from conn.Endpoint, now time.Duration) {
	g.count.unknownIndex.Add(1)
	if g.cfg.Unknown == nil {
		return
	}
	addr := addrPort(from)
	if !g.unknownIndices.allow(addr, g.behindBalancer.Load(), now) {
		g.count.unknownIndexDropped.Add(1)
		return
	}
	if !g.isTrunkAddr(addr) { // otherwise it uses a trunk's former keys, and is not from a device
		g.cfg.Unknown(le.Uint32(m[4:]), Route{Addr: addr, Local: from.SrcIP()}, m)
	}
}

// reportUnknownResponse passes the source of an unsolicited response to Config.UnknownResponse. It ignores other message types.
func (g *Gateway) reportUnknownResponse(m []byte, from conn.Endpoint) {
	if g.cfg.UnknownResponse == nil || messageType(m) != typeResponse {
		return
	}
	if addr := addrPort(from); g.identities.addressed(m) && g.unknownIndices.allow(addr, g.behindBalancer.Load(), g.now()) {
		g.cfg.UnknownResponse(addr)
	}
}

// WatchUnknownSources registers f to receive the sources of messages that backup peers may have sent to a former gateway at this
// address: handshakes for an unknown key, and keepalives with an unknown index. The sources may be forged, and are not
// rate-limited. f must not block or call the Gateway. A nil f ends the watch.
func (g *Gateway) WatchUnknownSources(f func(from netip.AddrPort)) { g.unknownSourceWatch.Store(&f) }

func (g *Gateway) reportUnknownSource(from conn.Endpoint) {
	if f := g.unknownSourceWatch.Load(); f != nil && *f != nil {
		(*f)(addrPort(from))
	}
}

// InjectTransport handles a transport message that another gateway received from addr with an unknown receiver index. It copies
// the message, and drops it if the index is unknown here too.
//
// If the message is authentic and not a replay, it counts as having arrived on the route that reroute returns for its device. If
// reroute is nil or returns the zero Route, the device's route is unchanged.
func (g *Gateway) InjectTransport(m []byte, addr netip.AddrPort, reroute func(Key) Route) {
	ep, err := g.parseEndpoint(addr)
	if err != nil || messageType(m) != typeTransport || len(m) > bufferSize {
		g.count.malformed.Add(1)
		return
	}
	g.count.transportInjected.Add(1)
	now := g.now()
	r := &receiver{g: g, injected: true, reroute: reroute}
	m = bytes.Clone(m)
	r.transport(m, ep, now)
	r.flush(now)
}
