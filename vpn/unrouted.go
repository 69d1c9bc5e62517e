package vpn

import (
	"container/list"
	"context"
	"net/netip"
	"sync"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/packet"
)

// A device's first packet can overtake the news of its session, so the reply may reach a gateway that has no route to
// the device yet. That is the packet's exit, any other exit of a routed network, or the gateway of another device. Such
// a reply waits for SetDeviceRoutes, as a host's packet waits for ARP. If no route comes, the sender gets its ICMP error late.
//
// No route is derived from a packet, so a sender cannot redirect a device's traffic. A SYN, an echo request and a DNS
// query are no replies, and get their error at once.
const (
	routeWait  = 2 * time.Second
	routeSweep = 100 * time.Millisecond // between two searches for packets that have waited too long

	// Beyond these limits the oldest packet gives way, so that a flood shortens the wait but keeps no reply out.
	unroutedPerAddress = 64      // packets
	unroutedBytes      = 4 << 20 // of all packets, including unroutedOverhead
	unroutedOverhead   = 192     // bytes that the queue needs for each packet
)

// entrance says from where a packet has come.
type entrance struct {
	origin origin // ofDevice or ofHost
	peer   *peer  // for ofDevice
	silent bool   // the sender gets no ICMP error
}

// unroutedPacket is a packet for a device address without a route.
type unroutedPacket struct {
	entrance
	dst     netip.Addr
	buffer  []byte // see withRoom
	size    int
	expires time.Duration
}

func (p *unroutedPacket) bytes() []byte { return p.buffer[headerSize:][:p.size] }

// unroutedQueue holds the packets that wait for a route.
type unroutedQueue struct {
	wake chan struct{} // capacity 1: the queue is no longer empty

	mu        sync.Mutex                     // guards the fields below; lock order: last
	byAge     list.List                      // of *unroutedPacket, oldest first
	byAddress map[netip.Addr][]*list.Element // the same elements, oldest first
	bytes     int                            // see unroutedBytes
	abandoned []*unroutedPacket              // packets that no longer wait, and whose senders are owed an error
}

// add appends a packet, and returns how many older packets have given way. Called with mu held.
func (q *unroutedQueue) add(p *unroutedPacket) (dropped uint64) {
	if len(q.byAddress[p.dst]) == unroutedPerAddress {
		q.abandon(q.takeOldest(p.dst))
		dropped++
	}
	if q.byAge.Len() == 0 {
		q.byAddress = map[netip.Addr][]*list.Element{}
		wake(q.wake)
	}
	q.byAddress[p.dst] = append(q.byAddress[p.dst], q.byAge.PushBack(p))
	q.bytes += len(p.buffer) + unroutedOverhead
	for q.bytes > unroutedBytes {
		q.abandon(q.takeOldest(q.oldest().dst))
		dropped++
	}
	return dropped
}

// oldest returns the packet that has waited longest. The queue is not empty. Called with mu held.
func (q *unroutedQueue) oldest() *unroutedPacket { return q.byAge.Front().Value.(*unroutedPacket) }

// takeOldest removes the oldest packet for an address that has packets. Called with mu held.
func (q *unroutedQueue) takeOldest(dst netip.Addr) *unroutedPacket {
	all := q.byAddress[dst]
	p := q.byAge.Remove(all[0]).(*unroutedPacket)
	q.bytes -= len(p.buffer) + unroutedOverhead
	if len(all) == 1 {
		delete(q.byAddress, dst)
	} else {
		q.byAddress[dst] = all[1:]
	}
	return p
}

// abandon keeps a packet that no longer waits for its ICMP error, if there is room. Called with mu held.
func (q *unroutedQueue) abandon(p *unroutedPacket) {
	if !p.silent && len(q.abandoned) < unreachablePerSecond {
		q.abandoned = append(q.abandoned, p)
	}
}

// take removes the packets for the addresses in a prefix, and appends them to a slice. Called with mu held.
func (q *unroutedQueue) take(taken []*unroutedPacket, prefix netip.Prefix) []*unroutedPacket {
	takeAll := func(dst netip.Addr) {
		for range q.byAddress[dst] {
			taken = append(taken, q.takeOldest(dst))
		}
	}
	if prefix.IsSingleIP() {
		takeAll(prefix.Addr())
		return taken
	}
	for dst := range q.byAddress {
		if prefix.Contains(dst) {
			takeAll(dst)
		}
	}
	return taken
}

// expire removes the packets that have waited too long, and returns their number. It also returns the packets whose
// senders are owed an error, and whether packets are left.
func (q *unroutedQueue) expire(now time.Duration) (dropped uint64, abandoned []*unroutedPacket, left bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for q.byAge.Len() > 0 && q.oldest().expires <= now {
		q.abandon(q.takeOldest(q.oldest().dst))
		dropped++
	}
	if q.byAge.Len() == 0 {
		q.byAddress = nil // maps do not shrink
	}
	abandoned = q.abandoned
	q.abandoned = nil
	return dropped, abandoned, q.byAge.Len() > 0
}

// awaitRoute takes over a packet whose next hop was unreachable, if it may be a reply to a device that has just
// connected to another gateway. It reports whether it did. It copies the packet.
func (e *Engine) awaitRoute(pkt []byte, from entrance, now time.Duration) bool {
	var p filter.Packet
	if len(e.trunks.index.Load().byKey) == 0 || p.Parse(pkt) == 0 || p.Starts() ||
		!e.routes.policy.Load().IsDevice(p.Dst) {
		return false
	}
	waiting := &unroutedPacket{
		entrance: from,
		dst:      p.Dst,
		buffer:   withRoom(pkt),
		size:     len(pkt),
		expires:  now + routeWait,
	}
	q := &e.unrouted
	q.mu.Lock()
	routed := e.routes.remote.lookup(p.Dst) != nil // SetDeviceRoutes may have run since the packet was routed
	if !routed {
		e.count.noSession.Add(q.add(waiting))
	}
	q.mu.Unlock()
	if routed {
		e.sendRouted([]*unroutedPacket{waiting})
	}
	return true
}

// takeRouted removes and returns the waiting packets for the prefixes that have a trunk.
func (q *unroutedQueue) takeRouted(routes map[netip.Prefix]*trunk) (routed []*unroutedPacket) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for prefix, t := range routes {
		if t != nil && q.byAge.Len() > 0 {
			routed = q.take(routed, prefix)
		}
	}
	return routed
}

// sendRouted sends packets that have waited. It routes each packet as if it had just come in, because the rules may
// have changed meanwhile, or the sender may have been revoked.
func (e *Engine) sendRouted(all []*unroutedPacket) {
	if len(all) == 0 {
		return
	}
	t := &transmitter{engine: e}
	now := e.now()
	for _, p := range all {
		var parsed filter.Packet
		parsed.Parse(p.bytes())
		h := e.hopFrom(p.entrance, &parsed, now)
		if h.kind != toTrunk && h.kind != toPeer {
			e.countDropped(h)
			continue
		}
		t.tally.begin(&e.routes, p.origin, &parsed, h.kind, now)
		t.tally.add(p.size)
		packet.ClampMSS(p.bytes(), e.cfg.MTU)
		t.addRun(h, [][]byte{p.buffer}, []int{p.size}, now)
	}
	t.tally.end(now)
	t.sendCollected(now)
}

// hopFrom returns the next hop for a packet from an entrance.
func (e *Engine) hopFrom(from entrance, p *filter.Packet, now time.Duration) hop {
	if from.origin == ofDevice {
		return e.fromDevice(from.peer, p, now)
	}
	return e.fromHost(p, now)
}

// runUnrouted drops the packets that have waited too long for a route, and tells their senders, until ctx ends.
func (e *Engine) runUnrouted(ctx context.Context) error {
	t := &transmitter{engine: e}
	for loop.Wait(ctx, e.unrouted.wake, nil) {
		for left := true; left && loop.Sleep(ctx, routeSweep) == nil; {
			left = t.expireUnrouted(e.now())
		}
	}
	return nil
}

// expireUnrouted is one round of runUnrouted. It reports whether packets still wait.
func (t *transmitter) expireUnrouted(now time.Duration) bool {
	e := t.engine
	dropped, abandoned, left := e.unrouted.expire(now)
	e.count.noSession.Add(dropped)
	for _, p := range abandoned {
		switch {
		case e.deviceHop(p.dst).kind != unreachable: // the device has connected meanwhile
		case p.origin == ofDevice:
			e.reply(p.peer, packet.Unreachable(p.bytes(), 0), now)
		default:
			t.add(p.bytes(), now)
		}
	}
	t.writeUnreachables()
	return left
}
