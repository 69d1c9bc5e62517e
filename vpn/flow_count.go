package vpn

import (
	"time"

	"gatemesh/vpn/filter"
)

// Each flow is counted at one gateway, in both directions:
//
//	between a device and a network   at the exit, where the packets cross the TUN
//	between two devices              at the gateway that serves the device with the lower address

// CountFunc receives consecutive packets of one flow. bytes includes their IP headers, d says which end is the device
// for which the flow is counted here, and now is a reading of [Engine.Clock]. The packet path calls the function from
// several goroutines, before it writes the packets to the TUN. The function must not block or retain p.
type CountFunc func(p *filter.Packet, d filter.Direction, packets, bytes int, now time.Duration)

// CountFlows sets the function that counts the forwarded packets; nil stops the counting. Queries to the resolver,
// control requests and denied packets are not counted. But an exit counts a packet that the gateway of its device
// denies later.
func (e *Engine) CountFlows(count CountFunc) {
	if count == nil {
		e.routes.count.Store(nil)
		return
	}
	e.routes.count.Store(&count)
}

// Clock returns the time on the engine's monotonic clock.
func (e *Engine) Clock() time.Duration { return e.now() }

// origin says where a packet has entered the engine.
type origin uint8

const (
	ofDevice origin = iota
	ofTrunk
	ofHost
)

// counted reports whether this gateway counts a packet, and in which direction.
func (f *policy) counted(from origin, p *filter.Packet, to hopKind) (filter.Direction, bool) {
	leaves := to == toTUN || to == toDomainExit
	if !leaves && to != toPeer && to != toTrunk {
		return 0, false
	}
	switch {
	case from == ofDevice && f.IsDevice(p.Dst):
		if p.Src.Less(p.Dst) {
			return filter.FromDevice, true
		}
		return filter.ToDevice, to == toPeer
	case leaves:
		return filter.FromDevice, true
	case from == ofDevice:
		return 0, false
	case f.IsDevice(p.Src):
		return filter.ToDevice, to == toPeer && p.Dst.Less(p.Src)
	}
	return filter.ToDevice, from == ofHost
}

// tally sums a run of equal packets, so that the CountFunc is called once for the run. It belongs to one goroutine.
type tally struct {
	count          CountFunc // nil: the run is not counted
	packet         filter.Packet
	direction      filter.Direction
	packets, bytes int
}

// begin ends the current run, and starts the run of a packet that has just been routed.
func (t *tally) begin(r *routes, from origin, p *filter.Packet, to hopKind, now time.Duration) {
	t.end(now)
	if count := r.count.Load(); count != nil {
		if d, ok := r.policy.Load().counted(from, p, to); ok {
			t.count = *count
			t.packet = *p
			t.direction = d
			t.packets = 0
			t.bytes = 0
		}
	}
}

func (t *tally) add(bytes int) { t.packets, t.bytes = t.packets+1, t.bytes+bytes }

func (t *tally) end(now time.Duration) {
	if t.count != nil {
		t.report(now)
	}
}

func (t *tally) report(now time.Duration) {
	if t.packets > 0 {
		t.count(&t.packet, t.direction, t.packets, t.bytes, now)
	}
	t.count = nil
}
