package vpn

import (
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/vpn/filter"
)

// Trunk describes another cluster member, for the tunnel to that member.
type Trunk struct {
	ID          PartnerID
	Key         Key              // its public gateway key
	Alive       bool             // false: packets for it are dropped
	Incarnation uint64           // of its engine. A change means that it has lost its keys, and its clock may have gone back
	Addrs       []netip.AddrPort // candidate addresses of its WireGuard port, the most likely first

	// Fallback sends a packet over the mesh while WireGuard datagrams do not get through, and reports whether there was room.
	// See [Gateway.FromFallback]. The packet path calls it: it must not block, and must copy what it keeps.
	Fallback func(packet []byte) bool
}

// trunk is the tunnel to another gateway. Its times are on the engine's clock.
type trunk struct {
	id     PartnerID
	member atomic.Pointer[trunkMember] // nil: the gateway is not a member, or not known yet

	awaited     atomic.Int64 // when the oldest unanswered packet was sent; 0: none
	nextAttempt atomic.Int64 // earliest time for the next handshake
	mtu         atomic.Int32 // see SetLinkMTU

	lastAttempt  time.Duration // time of the last handshake attempt; guarded by the peer's lock
	requestWaits atomic.Bool   // a liveness request waits for the handshake
	liveness     atomic.Pointer[livenessResult]

	rxBytes, txBytes, viaFallback, dropped atomic.Uint64 // see TrunkStats
}

// trunkMember is a Trunk with its session. It is immutable.
type trunkMember struct {
	Trunk
	peer *peer
}

// trunkTable finds trunks. Readers take no lock: each change publishes a new trunkIndex.
type trunkTable struct {
	identity *clusterIdentity // of the gateway key; nil: there is none
	index    atomic.Pointer[trunkIndex]
	liveness atomic.Uint32 // see SetLiveness

	mu   sync.Mutex // serializes SetTrunks, and guards the field below
	byID map[PartnerID]*trunk
}

// trunkIndex has the trunks of members.
type trunkIndex struct {
	byKey  map[Key]*trunk
	byExit map[filter.Exit]*trunk // only those that are alive
}

// openTrunks enables trunks if there is a gateway key, and wraps Config.Lookup so that a gateway's key never matches a device.
func (g *Gateway) openTrunks() {
	t := &g.trunks
	t.byID = map[PartnerID]*trunk{}
	t.index.Store(new(trunkIndex))
	if g.backupPeers.identity == nil {
		return
	}
	t.identity = &clusterIdentity{identity: g.backupPeers.identity}
	lookup := g.cfg.Lookup
	g.cfg.Lookup = func(k Key) (Device, bool) {
		if t.index.Load().byKey[k] != nil || k == t.identity.public {
			return Device{}, false
		}
		return lookup(k)
	}
}

// trunkTo returns the trunk to a gateway. The result is the same for the engine's lifetime, even while the gateway is down or
// unknown; the trunk then drops packets. Do not call it on the packet path.
func (g *Gateway) trunkTo(id PartnerID) *trunk {
	g.trunks.mu.Lock()
	defer g.trunks.mu.Unlock()
	return g.trunks.to(id)
}

// to is trunkTo with mu held.
func (t *trunkTable) to(id PartnerID) *trunk {
	if t.byID[id] == nil {
		t.byID[id] = &trunk{id: id}
	}
	return t.byID[id]
}

// trunkOf returns the trunk to the live gateway with exit e, or nil. It takes no lock.
func (g *Gateway) trunkOf(e filter.Exit) *trunk { return g.trunks.index.Load().byExit[e] }

// SetTrunks replaces the set of gateways that have a trunk to this gateway. The keys of all other trunks are erased before it
// returns. A trunk sends nothing until there is a packet for it. A device with the key of one of these gateways is treated as
// unknown.
func (g *Gateway) SetTrunks(members ...Trunk) {
	if added := g.setTrunks(members); len(added) > 0 {
		g.Refresh(added...)
	}
}

func (g *Gateway) setTrunks(members []Trunk) (added []Key) {
	table := &g.trunks
	table.mu.Lock()
	defer table.mu.Unlock()
	old, index := table.index.Load(), &trunkIndex{byKey: map[Key]*trunk{}, byExit: map[filter.Exit]*trunk{}}
	gone := maps.Clone(table.byID)
	for _, m := range members {
		if table.identity == nil || index.byKey[m.Key] != nil || m.Key == table.identity.public {
			continue
		}
		t := table.to(m.ID)
		g.setMember(t, m)
		delete(gone, m.ID)
		if index.byKey[m.Key] = t; old.byKey[m.Key] == nil {
			added = append(added, m.Key)
		}
		if m.Alive {
			index.byExit[filter.ExitOf(m.ID)] = t
		}
	}
	table.index.Store(index)
	for _, t := range gone {
		g.endTrunk(t)
	}
	return added
}

// setMember is called with the table's lock held.
func (g *Gateway) setMember(t *trunk, m Trunk) {
	m.Addrs = slices.Clone(m.Addrs)
	old := t.member.Load()
	if old == nil || old.Key != m.Key {
		g.endTrunk(t)
		old = &trunkMember{peer: &peer{staticKey: newStaticKey(m.Key), trunk: t}}
	}
	p := old.peer
	p.mu.Lock()
	defer p.mu.Unlock()
	restarted := m.Alive && !old.Alive || m.Incarnation != old.Incarnation
	if restarted {
		// Stop relying on the keys, but do not erase them: they may have been negotiated after the restart, and the other end
		// then uses them.
		p.heard.Store(0)
		p.mergeReceived(p.clockReset+1, Timestamp{})
	}
	if restarted || !slices.Equal(m.Addrs, old.Addrs) {
		p.attempts = 0
		t.nextAttempt.Store(0)
	}
	t.member.Store(&trunkMember{m, p})
}

func (g *Gateway) endTrunk(t *trunk) {
	if m := t.member.Swap(nil); m != nil {
		g.endSession(m.peer, true)
	}
}

// TrunkStats is the state of a trunk. Bytes are those of the packets inside, since New.
type TrunkStats struct {
	Up      bool // the gateway is a member, and alive
	Direct  bool // packets are, or would be, sent as WireGuard datagrams; false: over the mesh fallback
	RxBytes uint64
	TxBytes uint64

	FallbackBytes uint64 // the part of TxBytes sent over the mesh fallback
	Dropped       uint64 // packets: the gateway was down, the fallback queue full, or they were a trunk's own datagrams
}

// TrunkStats returns the state of the trunk to a gateway.
func (g *Gateway) TrunkStats(id PartnerID) TrunkStats {
	t, now := g.trunkTo(id), g.now()
	s := TrunkStats{RxBytes: t.rxBytes.Load(), TxBytes: t.txBytes.Load(), FallbackBytes: t.viaFallback.Load(), Dropped: t.dropped.Load()}
	m := t.member.Load()
	if s.Up = m != nil && m.Alive; !s.Up {
		return s
	}
	p, reaches := m.peer, g.Reaches(id)
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case t.carries(p, now):
		s.Direct = true
	case p.attempts > 1 && now-time.Duration(t.nextAttempt.Load()) < trunkIdle: // handshakes fail
	default:
		s.Direct = reaches || p.attempts == 0 && p.endpoint.Load() != nil
	}
	return s
}
