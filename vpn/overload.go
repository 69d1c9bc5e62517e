package vpn

import (
	"gatemesh/vpn/packet"
	"gatemesh/vpn/udp"
)

// Packets wait for a goroutine in a queue of the kernel, which knows nothing of devices: a full queue drops the packets
// of all devices alike. So a goroutine keeps its queue from filling up. While the queue is congested, the goroutine
// drops the packets of the devices that it has served most, before the cipher and the write. Dropping is several times
// as fast as serving. The effect is that of a queue for each device with drops from the longest queue, but no packet is
// copied or reordered.

const (
	fairWindow  = 1 << 14         // packets after which all counts are halved
	minHeavy    = fairWindow / 64 // a device with a lower count loses nothing
	calmWindows = 4               // windows without congestion after which the counting stops
	// packets read from a TUN queue without a pause, after which the queue counts as congested
	standingQueue = 512
)

// fairness decides which packets one goroutine drops under overload. It counts packets only during and shortly after
// congestion. The zero value drops nothing.
//
// Only authentic, fresh messages count for a device. All other packets count together, like one more device whose
// packets are never dropped here: forgeries, replays, handshakes, and the traffic of trunks and proxies. While those
// packets clearly outnumber a device's packets, that device is not throttled.
type fairness struct {
	congested bool
	counts    map[*peer]int // packets served recently; nil: not counting
	others    int           // recent packets of no device
	top       int           // the greatest of counts and others
	assigned  int           // packets of the current batch that were served or dropped for a device
	packets   int           // packets in the current window
	calm      int           // windows since the last congestion
}

// setCongested records the state of the queue before a batch.
func (f *fairness) setCongested(congested bool) {
	f.congested = congested
	if !congested {
		return
	}
	f.calm = 0
	if f.counts == nil {
		f.counts = map[*peer]int{}
	}
}

// throttles reports whether p's packets are to be dropped now. p may be nil.
func (f *fairness) throttles(p *peer) bool {
	return f.congested && f.counts[p] >= max(minHeavy, f.top*3/4)
}

// served records n packets of p that were not dropped.
func (f *fairness) served(p *peer, n int) {
	if f.counts != nil && p.trunk == nil {
		count := f.counts[p] + n
		f.counts[p] = count
		f.top = max(f.top, count)
		f.assigned += n
	}
}

// dropped records n packets that were dropped because their device is throttled.
func (f *fairness) dropped(n int) { f.assigned += n }

// endBatch ends a batch of n packets of any kind.
func (f *fairness) endBatch(n int) {
	if f.counts == nil {
		return
	}
	f.others += n - f.assigned
	f.top = max(f.top, f.others)
	f.assigned = 0
	f.packets += n
	if f.packets < fairWindow {
		return
	}
	f.calm++
	if f.calm > calmWindows {
		*f = fairness{}
		return
	}
	f.packets = 0
	f.others /= 2
	f.top /= 2
	for p, count := range f.counts {
		f.counts[p] = count / 2
		if count < 2 {
			delete(f.counts, p)
		}
	}
}

// costOf returns the number of packets that a received datagram counts as. Otherwise a few forgeries of 64 KB could
// cause congestion for which a device is throttled.
func costOf(size int) int { return 1 + size/2048 }

// costOfSegments is the sum of costOf over the datagrams of a buffer.
func costOfSegments(s *udp.Segments) int {
	if s.N <= s.Size {
		return costOf(s.N)
	}
	return s.N/s.Size*costOf(s.Size) + min(s.N%s.Size, costOf(s.N%s.Size))
}

// throttles reports whether a message with the receiver index of kp is to be dropped unopened. A message that may
// confirm new keys is never dropped, nor is a message whose index belongs to more than one keypair.
func (r *receiver) throttles(kp *keypair) bool {
	return r.fair.throttles(kp.peer) && kp.confirmed.Load() && kp.nextSameIndex() == nil
}

// backlog is the state with which a superTransmitter recognises congestion. The length of a TUN queue cannot be read,
// so the queue counts as congested from the time that it has delivered standingQueue packets without becoming empty,
// until it is empty.
//
// The segments of TCP super-packets count negatively, and so are never dropped. A bulk transfer keeps the queue from
// becoming empty although its window takes few places. The single packets in between must not add up to congestion, or
// the whole window would be lost.
type backlog struct {
	packets int // since the queue was last empty; at most standingQueue
	drops   int // dropped reads; every maxSealed-th flushes the collected packets
}

// throttles counts the super-packet that the splitter has begun, and reports whether it is to be dropped unsplit.
func (t *superTransmitter) throttles(pkt []byte) bool {
	b := &t.backlog
	n := t.splitter.Count()
	if t.splitter.IsTCP() {
		b.packets = max(b.packets-n, 0)
	} else {
		b.packets = min(b.packets+n, standingQueue)
	}
	t.fair.setCongested(b.packets == standingQueue)
	if !t.fair.congested {
		return false
	}
	if _, _, dst, ok := packet.ParseIP(pkt); !ok || !t.fair.throttles(t.engine.allowed.lookup(dst)) {
		return false
	}
	t.engine.count.stripes[t.stripe].throttled.Add(uint64(n))
	t.fair.dropped(n)
	t.fair.endBatch(n)
	b.drops++
	if b.drops == maxSealed { // the packets of other devices must not wait for the end of the flood
		b.drops = 0
		t.flush()
	}
	return true
}
