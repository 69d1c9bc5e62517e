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
	unknownSlots = 1024 // of limits, which sources share by their hash
	sourceRate   = 50   // of one source
	sourceBurst  = 10
	addressRate  = 500 // of all ports of one address, behind a load balancer
	addressBurst = 100
)

// unknownIndexLimiter limits how many messages under unknown receiver indices are reported.
type unknownIndexLimiter struct {
	seed maphash.Seed

	mu        sync.Mutex    // guards the fields below
	lifted    time.Duration // until when there is no limit
	total     tokenBucket
	sources   [unknownSlots]tokenBucket
	addresses [unknownSlots]tokenBucket // used only behind a load balancer
}

func newUnknownIndexLimiter() *unknownIndexLimiter {
	return &unknownIndexLimiter{seed: maphash.MakeSeed()}
}

// allow reports whether one more message from an address may be reported. The hash is keyed, so an attacker cannot
// choose whose limit it shares. An IPv6 /64 counts as one address. A load balancer may give all devices one address, so
// behind a balancer each port is a source, and the address has a larger limit.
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

// ExpectUnknown lifts the limits on messages for Config.Unknown for a time, in which that has to bound its own work.
func (g *Gateway) ExpectUnknown(d time.Duration) {
	g.unknownIndices.mu.Lock()
	defer g.unknownIndices.mu.Unlock()
	g.unknownIndices.lifted = g.now() + d
}

// reportUnknownIndex passes a transport message to Config.Unknown whose receiver index nobody has here.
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
	if !g.isTrunkAddr(addr) { // else it is under a trunk's former keys, and says nothing about a device
		g.cfg.Unknown(le.Uint32(m[4:]), Route{Addr: addr, Local: from.SrcIP()}, m)
	}
}

// reportStrayResponse passes the source of a handshake message that nobody awaits to Config.StrayResponse, if it is one.
func (g *Gateway) reportStrayResponse(m []byte, from conn.Endpoint) {
	if g.cfg.StrayResponse == nil || messageType(m) != typeResponse {
		return
	}
	if addr := addrPort(from); g.identities.addressed(m) && g.unknownIndices.allow(addr, g.behindBalancer.Load(), g.now()) {
		g.cfg.StrayResponse(addr)
	}
}

// WatchStrays has f receive the sources of messages that spare peers may have sent to a former gateway at this address:
// handshakes for an unknown key, and keepalives under an unknown index. The sources may be forged, and their rate is not limited.
// f must not block or call the Gateway. A nil function ends the watch.
func (g *Gateway) WatchStrays(f func(from netip.AddrPort)) { g.strayWatch.Store(&f) }

func (g *Gateway) reportStray(from conn.Endpoint) {
	if f := g.strayWatch.Load(); f != nil && *f != nil {
		(*f)(addrPort(from))
	}
}

// InjectTransport opens a transport message that another gateway has received from addr but does not know. It copies
// the message. If its receiver index is unknown here, too, the message is dropped.
//
// If the message is authentic and new, reroute is asked for a route to its device, and the message counts as having come
// that way. With a nil function or the zero Route the device's route stays.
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
