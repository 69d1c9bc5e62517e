package vpn

import (
	"hash/maphash"
	"net/netip"
	"sync"
	"time"
)

// Initiations from a known address have priority, but at a limited rate, because the address may be forged. A real device sends
// one every 5 s. Excess initiations are treated like those from unknown addresses.
const (
	priorityRate  = 5 // per second and address
	priorityBurst = 5
	prioritySlots = 4096 // token buckets, which addresses share by hash
)

// knownSources is the set of addresses of devices with a session, stored as keyed hashes. If two devices share an address, the
// first to leave removes it, which only costs the other device its priority.
type knownSources struct {
	seed maphash.Seed // set once

	mu          sync.RWMutex // guards the fields below
	hashes      map[uint64]struct{}
	initiations [prioritySlots]tokenBucket
}

func newKnownSources() *knownSources {
	return &knownSources{seed: maphash.MakeSeed(), hashes: make(map[uint64]struct{})}
}

func (s *knownSources) has(addr netip.AddrPort) bool {
	h := maphash.Comparable(s.seed, addr)
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, ok := s.hashes[h]
	return ok
}

// hasPriority reports whether an initiation from addr goes into the priority queue. Devices that this gateway proxies and other
// gateways also count as known sources.
func (g *Gateway) hasPriority(addr netip.AddrPort, now time.Duration) bool {
	s := g.knownSources
	if !s.has(addr) && g.channels.uplinksOf(addr).inUse == nil && g.channels.partnerAt(addr) == nil {
		return false
	}
	slot := maphash.Comparable(s.seed, addr) % prioritySlots
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.initiations[slot].take(priorityRate, priorityBurst, now)
}

// move replaces the address of a device; nil: none.
func (s *knownSources) move(from, to *endpoint) {
	if from != nil && to != nil && from.addr == to.addr {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if from != nil {
		delete(s.hashes, maphash.Comparable(s.seed, from.addr))
	}
	if to != nil {
		s.hashes[maphash.Comparable(s.seed, to.addr)] = struct{}{}
	}
}

// setEndpoint sets a device's confirmed address and updates knownSources. Writes that keep the address may bypass it. Called
// with p.mu held.
func (g *Gateway) setEndpoint(p *peer, at *endpoint) { g.knownSources.move(p.endpoint.Swap(at), at) }
