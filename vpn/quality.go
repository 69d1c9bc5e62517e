package vpn

import (
	"context"
	"net/netip"
	"sync/atomic"
	"time"

	"gatemesh/vpn/packet"
)

// The quality of a device's line is measured without sending anything, so it is known for stock clients too. A device
// numbers its messages under each key from 0, so a counter that never arrives is a lost message. And a handshake is a
// round trip.

const (
	settlePeriod = 2 * time.Second  // a missing message counts as lost after one to two periods
	lossPeriod   = 30 * time.Second // Quality.Lost therefore covers the last 30 to 60 s
	moveSettles  = 3                // settlements that are ignored after a move
	maxSettled   = 1 << 32          // more counters in one period can only be a jump
)

// Quality describes the line to a device.
type Quality struct {
	Expected  uint64        // messages that the device has sent
	Lost      uint64        // the part of Expected that has not arrived
	RoundTrip time.Duration // of a handshake; 0: none was measured
}

// gaps counts the missing counters of one key. A gap is left open for a whole settlePeriod, so that reordering is no
// loss.
//
//	0 ─── accounted ─── settled ─── older ─── mark ─── newer ─── opener.top
type gaps struct {
	settled, mark uint64
	older, newer  uint64 // missing counters in the two ranges
}

// note records an accepted counter that is not the next one, which is top.
func (g *gaps) note(counter, top uint64) {
	switch {
	case counter > top:
		g.newer += counter - top
	case counter >= g.mark:
		g.newer--
	case counter >= g.settled:
		g.older--
	}
}

// settle accounts for the older range of counters, and begins a new range.
func (o *opener) settle() (expected, lost uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	g := o.gaps
	o.gaps = gaps{settled: g.mark, mark: o.top, older: g.newer}
	return g.mark - g.settled, g.older
}

// lineQuality is the state of the measurements of one device.
type lineQuality struct {
	due            atomic.Int64  // time of the next settlement, on the engine's clock; written under peer.mu
	expected, lost atomic.Uint64 // totals; written under peer.mu
	recent         meter         // of expected and lost
	echoes         atomic.Int32  // running calls of EchoDevice

	// Guarded by peer.mu.
	ignored   int32         // settlements that are still to be ignored
	roundTrip time.Duration // the latest
	taken     Quality       // the totals at the last TakeUsage, and the longest round trip since then
}

// settleGaps counts the messages that have been missing for long enough. Around a move, messages may have gone to
// another gateway, so the gaps are ignored.
func (p *peer) settleGaps(now time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	q := &p.quality
	if int64(now) < q.due.Load() {
		return
	}
	q.due.Store(int64(now + settlePeriod))
	q.recent.advance(now, lossPeriod, &q.expected, &q.lost)
	for _, kp := range [...]*keypair{p.current.Load(), p.previous} {
		if kp == nil || kp.imported.Load() {
			continue
		}
		if expected, lost := kp.opener.settle(); q.ignored == 0 && !p.paused.Load() && expected < maxSettled {
			q.expected.Add(expected)
			q.lost.Add(lost)
		}
	}
	q.ignored = max(q.ignored-1, 0)
}

// noteRoundTrip records the duration of a handshake. Called with peer.mu held.
func (q *lineQuality) noteRoundTrip(d time.Duration) {
	q.roundTrip = max(d, time.Microsecond)
	q.taken.RoundTrip = max(q.taken.RoundTrip, q.roundTrip)
}

// current returns the recent loss and the latest round trip. Called with peer.mu held.
func (q *lineQuality) current(now time.Duration) Quality {
	expected, lost, _ := q.recent.read(now, lossPeriod, &q.expected, &q.lost)
	return Quality{expected, lost, q.roundTrip}
}

// take returns the loss and the longest round trip since the last call. Called with peer.mu held.
func (q *lineQuality) take() Quality {
	was := q.taken
	q.taken = Quality{Expected: q.expected.Load(), Lost: q.lost.Load()}
	return Quality{q.taken.Expected - was.Expected, q.taken.Lost - was.Lost, was.RoundTrip}
}

// EchoDevice sends a device that is served here an ICMP echo request, and reports whether the reply arrives before ctx
// is done. The size is in bytes, from MinEchoSize to Session.MTU. The request and the reply bypass the filter, but not
// the speed limits.
func (e *Engine) EchoDevice(ctx context.Context, k Key, from, to netip.Addr, size int) bool {
	p := e.peer(k)
	if p == nil {
		return false
	}
	p.quality.echoes.Add(1)
	defer p.quality.echoes.Add(-1)
	mtu, responded := e.echoes.exchange(ctx, func(id uint32) {
		request := withRoom(packet.EchoRequest(from, to, id, size, 0))
		(&transmitter{engine: e}).sendHop(hop{kind: toPeer, peer: p}, [][]byte{request}, []int{size}, e.now())
	})
	return responded && mtu == 0
}
