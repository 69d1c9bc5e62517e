package vpn

import (
	"fmt"
	"time"
)

// Two gateways must never send with the same key and counter, so a key's 2^60 counters are divided among them. A gateway sends
// in the first of 32 subranges of its range. Each export hands the next subrange to the successor, which divides it again. A
// successor's counters are therefore always above its predecessors', and the device accepts them.
//
//	fresh key  │0 owner sends│1 first export            │2 second export │ … │31│
//	                         │0 successor sends│1│ … │31│
const (
	subrangeBits   = 5
	maxRangeDepth  = 4                   // takeovers of one key; the last subrange has 2^35 counters
	maxSubranges   = 1<<subrangeBits - 1 // exports per range
	maxStartOffset = 1 << 30             // limit of a successor's random start offset: 32-bit kernels compute replay window distances modulo 2^37
	counterMargin  = 1 << 32             // messages sent in RejectAfterTime at 20 million per second
)

// counterRange is a range of a key's send counters. Its size follows from depth, the number of divisions; the zero
// value is the whole range of a new key.
type counterRange struct {
	first uint64
	depth uint8
}

func (r counterRange) size() uint64 { return RekeyAfterMessages >> (subrangeBits * r.depth) }

// end is the first counter that the holder of the range must not use itself.
func (r counterRange) end() uint64 { return r.first + r.size()>>subrangeBits }

// subrange returns the range that the n-th export hands over, counting from 1; ok is false if there is no such subrange.
func (r counterRange) subrange(n int) (sub counterRange, ok bool) {
	if r.depth >= maxRangeDepth || n < 1 || n > maxSubranges {
		return counterRange{}, false
	}
	sub.depth = r.depth + 1
	sub.first = r.first + uint64(n)*sub.size()
	return sub, true
}

// valid reports whether r can be a result of subrange.
func (r counterRange) valid() bool {
	return r.depth >= 1 && r.depth <= maxRangeDepth && r.first%r.size() == 0 && r.first >= r.size() && r.first <= RekeyAfterMessages-r.size()
}

// minCounter is the lowest counter that the successor of a key must accept, encoded as the key's ID and the counter,
// little endian.
type minCounter struct {
	id      keyID
	counter uint64
}

const minCounterSize = 16 + 8

// MinCounters reports the highest counters received under exported keys, so that the successor can refuse replays. For the keys
// exported to the given incarnation, it calls fn with the changes since the last call, in chunks of at most size bytes. Send the
// chunks like exports. fn must not retain a chunk.
func (g *Gateway) MinCounters(to uint64, size int, fn func(chunk []byte)) {
	chunk := make([]byte, 0, max(size, minCounterSize))
	for _, m := range g.imports.takeUnreported(to, g.now()) {
		if len(chunk)+minCounterSize > cap(chunk) {
			fn(chunk)
			chunk = chunk[:0]
		}
		chunk = append(chunk, m.id[:]...)
		chunk = le.AppendUint64(chunk, m.counter)
	}
	if len(chunk) > 0 {
		fn(chunk)
	}
}

// RaiseMinCounters applies a chunk of another gateway's MinCounters. It ignores keys that were not imported.
func (g *Gateway) RaiseMinCounters(chunk []byte) error {
	if len(chunk)%minCounterSize != 0 {
		return fmt.Errorf("raise minimum counters: %w", errMalformed)
	}
	for i := 0; i < len(chunk); i += minCounterSize {
		if le.Uint64(chunk[i+16:]) > RejectAfterMessages {
			return fmt.Errorf("raise minimum counters: %w", errMalformed)
		}
	}
	g.imports.raiseMinCounters(chunk)
	return nil
}

// noteAccepted records that messages were accepted under kp. The packet path calls it once per run of messages; it takes a lock
// only about once per second and session.
func (m *importedSessions) noteAccepted(kp *keypair) {
	s := kp.lastExport.Load()
	if s == nil || s.to == 0 || !s.reported.Load() || !s.reported.Swap(false) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unreported = append(m.unreported, kp)
}

// takeUnreported returns the minimum counters of keypairs that were exported to that incarnation and have accepted
// messages since the last call.
func (m *importedSessions) takeUnreported(to uint64, now time.Duration) (counters []minCounter) {
	m.mu.Lock()
	defer m.mu.Unlock()
	rest := m.unreported[:0]
	for _, kp := range m.unreported {
		switch s := kp.lastExport.Load(); {
		case kp.expired(now):
		case s.to == to && !s.reported.Load(): // otherwise a newer export has carried the current minimum
			s.reported.Store(true) // before the counter is read, so that later messages are reported next time
			counters = append(counters, minCounter{s.id, kp.opener.minForSuccessor()})
		case s.to != to:
			rest = append(rest, kp)
		}
	}
	clear(m.unreported[len(rest):])
	m.unreported = rest
	return counters
}

// raiseMinCounters applies a well-formed chunk.
func (m *importedSessions) raiseMinCounters(chunk []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for ; len(chunk) > 0; chunk = chunk[minCounterSize:] {
		if k := m.records[keyID(chunk)]; k != nil {
			k.minCounter = max(k.minCounter, le.Uint64(chunk[16:]))
			if k.inUse != nil {
				k.inUse.opener.raiseMinCounter(k.minCounter)
			}
		}
	}
}
